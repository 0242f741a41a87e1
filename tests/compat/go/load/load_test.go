// Package load checks that etcd's Go client, which never retries a put, sees no put fail.
package load

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"quicraft/cluster"
)

const (
	delay   = 20 * time.Millisecond
	timeout = time.Minute
)

// start returns a new cluster, and a client that reaches each node through a delaying proxy.
func start(t *testing.T, nodes int) (*cluster.Cluster, *clientv3.Client) {
	c, err := cluster.Start(t.TempDir(), cluster.Options{Nodes: nodes})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Stop)
	var endpoints []string
	for _, node := range c.Nodes {
		endpoints = append(endpoints, delayed(t, node.Address, delay))
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return c, client
}

func put(t *testing.T, client *clientv3.Client, key, value string) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	if _, err := client.Put(ctx, key, value); err != nil {
		t.Errorf("put %s: %v", key, err)
	}
}

func TestRollingRestarts(t *testing.T) {
	c, client := start(t, 3)
	// An open watch must neither delay the shutdown nor miss a put.
	events := client.Watch(t.Context(), "k", clientv3.WithPrefix(), clientv3.WithRev(1))
	var puts atomic.Int64
	var isDone atomic.Bool
	var writers sync.WaitGroup
	stop := func() {
		isDone.Store(true)
		writers.Wait()
	}
	defer stop()
	for writer := range 16 {
		writers.Go(func() {
			for ; !isDone.Load(); puts.Add(1) {
				put(t, client, fmt.Sprint("k", writer), "v")
			}
		})
	}
	for range 20 {
		for _, node := range c.Nodes {
			// Stop a node only while the client is sending puts to it.
			for deadline := time.Now().Add(timeout); !node.HasServed("Put"); time.Sleep(delay) {
				if time.Now().After(deadline) {
					t.Fatalf("%s receives no puts: %s", node.Name, node.Log())
				}
			}
			if err := c.Restart(node); err != nil {
				t.Fatal(err)
			}
		}
	}
	stop()
	t.Logf("%d puts", puts.Load())
	for seen := int64(0); seen < puts.Load() && !t.Failed(); {
		select {
		case response, isOpen := <-events:
			if seen += int64(len(response.Events)); !isOpen || response.Err() != nil {
				t.Fatalf("the watch failed: %v", response.Err())
			}
		case <-time.After(timeout):
			t.Fatalf("the watch reported %d of %d puts", seen, puts.Load())
		}
	}
}

func TestConcurrentPutsOnOneConnection(t *testing.T) {
	for _, load := range [][2]int{{40, 1_000_000}, {100, 1_000_000}, {2000, 50_000}} {
		t.Run(fmt.Sprintf("%d writers of %d bytes", load[0], load[1]), func(t *testing.T) {
			_, client := start(t, 1)
			value := strings.Repeat("v", load[1])
			var writers sync.WaitGroup
			for writer := range load[0] {
				writers.Go(func() {
					for range 2 {
						put(t, client, fmt.Sprint("k", writer), value)
					}
				})
			}
			writers.Wait()
		})
	}
}
