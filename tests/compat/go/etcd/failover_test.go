// Package failover tests etcd's concurrency recipes while cluster leaders are killed.
package failover

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/tests/v3/framework/integration"
)

const (
	users = 4
	kills = 3
)

// Each holder of the mutex increments a counter. No increment may be lost or applied twice.
func TestMutexWhileLeadersAreKilled(t *testing.T) {
	servers, done := start(t)
	var holders atomic.Int32
	var added atomic.Int64
	var group sync.WaitGroup
	for range users {
		session := newSession(t, servers, 60)
		mutex := concurrency.NewMutex(session, "/lock")
		group.Go(func() {
			for !isClosed(done) {
				retry(t, mutex.Lock)
				if now := holders.Add(1); now != 1 {
					t.Errorf("%d holders at a time", now)
				}
				addOne(t, session.Client(), mutex)
				added.Add(1)
				holders.Add(-1)
				retry(t, mutex.Unlock)
			}
		})
	}
	killLeaders(t, servers)
	close(done)
	group.Wait()
	require.Greater(t, added.Load(), int64(users))
	number, _, err := read(t.Context(), servers.Client(0))
	require.NoError(t, err)
	require.Equal(t, added.Load(), number)
}

// An election has at most one leader at a time, and an observer sees the latest leader.
func TestElectionWhileLeadersAreKilled(t *testing.T) {
	servers, done := start(t)
	var leaders atomic.Int32
	var terms atomic.Int64
	var group sync.WaitGroup
	for i := range users {
		election := concurrency.NewElection(newSession(t, servers, 60), "/election")
		group.Go(func() {
			for !isClosed(done) {
				name := fmt.Sprintf("candidate %d", i)
				retry(t, func(ctx context.Context) error { return election.Campaign(ctx, name) })
				if now := leaders.Add(1); now != 1 {
					t.Errorf("%d leaders at a time", now)
				}
				terms.Add(1)
				leaders.Add(-1)
				retry(t, election.Resign)
			}
		})
	}
	killLeaders(t, servers)
	close(done)
	group.Wait()
	require.Greater(t, terms.Load(), int64(users))

	last := concurrency.NewElection(newSession(t, servers, 60), "/election")
	retry(t, func(ctx context.Context) error { return last.Campaign(ctx, "last") })
	seen := <-last.Observe(t.Context())
	require.Equal(t, "last", string(seen.Kvs[0].Value))
}

// The mutex of a crashed holder is released once its lease expires, and not earlier.
func TestMutexOfLostHolderExpiresWhileLeaderIsKilled(t *testing.T) {
	const ttl = 4
	servers, _ := start(t)
	lost, next := newSession(t, servers, ttl), newSession(t, servers, 60)
	retry(t, concurrency.NewMutex(lost, "/lock").Lock)
	started := time.Now()
	_, err := lost.Client().KeepAliveOnce(t.Context(), lost.Lease())
	require.NoError(t, err)
	lost.Orphan()
	servers.Members[servers.WaitLeader(t)].Stop(t)
	retry(t, concurrency.NewMutex(next, "/lock").Lock)
	require.GreaterOrEqual(t, time.Since(started), ttl*time.Second)
}

func start(t *testing.T) (*integration.Cluster, chan struct{}) {
	integration.BeforeTest(t, integration.WithoutGoLeakDetection())
	servers := integration.NewCluster(t, &integration.ClusterConfig{Size: 3, UseTCP: true})
	t.Cleanup(func() { servers.Terminate(t) })
	return servers, make(chan struct{})
}

func newSession(t *testing.T, servers *integration.Cluster, ttl int) *concurrency.Session {
	client, err := servers.ClusterClient(t)
	require.NoError(t, err)
	session, err := concurrency.NewSession(client, concurrency.WithTTL(ttl))
	require.NoError(t, err)
	return session
}

// Repeatedly kills the current leader with SIGKILL and restarts it.
func killLeaders(t *testing.T, servers *integration.Cluster) {
	for range kills {
		leader := servers.Members[servers.WaitLeader(t)]
		leader.Stop(t)
		servers.WaitLeader(t)
		// Let the recipes run against the two remaining members for a while.
		time.Sleep(time.Second)
		require.NoError(t, leader.Restart(t))
		leader.WaitStarted(t)
	}
}

// Retries a recipe step until it succeeds. Every step is safe to retry after any error.
func retry(t *testing.T, step func(context.Context) error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	for {
		err := step(ctx)
		if err == nil {
			return
		}
		if ctx.Err() != nil {
			t.Error(err)
			return
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// Increments the counter. The holder's mark is stored with the counter, so that a retry can detect
// an earlier attempt that succeeded but whose response was lost.
func addOne(t *testing.T, client *clientv3.Client, mutex *concurrency.Mutex) {
	mark := fmt.Sprintf("%s@%d", mutex.Key(), mutex.Header().Revision)
	retry(t, func(ctx context.Context) error {
		number, last, err := read(ctx, client)
		if err != nil || last == mark {
			return err
		}
		put := clientv3.OpPut("number", fmt.Sprintf("%d %s", number+1, mark))
		response, err := client.Txn(ctx).If(mutex.IsOwner()).Then(put).Commit()
		if err == nil && !response.Succeeded {
			t.Error("the mutex was lost")
		}
		return err
	})
}

// Returns the counter and the mark of its last writer.
func read(ctx context.Context, client *clientv3.Client) (number int64, mark string, err error) {
	response, err := client.Get(ctx, "number")
	if err != nil || len(response.Kvs) == 0 {
		return 0, "", err
	}
	_, err = fmt.Sscan(string(response.Kvs[0].Value), &number, &mark)
	return number, mark, err
}

func isClosed(done chan struct{}) bool {
	select {
	case <-done:
		return true
	default:
		return false
	}
}
