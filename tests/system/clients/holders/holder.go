// Holds leases with etcd's Go client until its standard input is closed. The arguments are the
// endpoints, of which the first receives the keep-alives. The constants are those of native.rs.
//
// It prints "lease ID" for each lease, and finally "margin SECONDS", the shortest time that it had
// left on a lease. Any other line is an error message.
package main

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"io"
	"math"
	"os"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	workers       = 64
	valueLength   = 48 << 10
	unreadStreams = 40
	loadedKey     = "bulk/0/00"
	loadedPrefix  = "bulk/1"
	largeKey      = "held/large"
	smallKey      = "held/small"
	smallLength   = 200
	smallInterval = 50 * time.Millisecond
	smallTimeout  = 15 * time.Second
	// A list of two values fills the output buffer of a connection.
	listEnd = "bulk/0/02"
)

var (
	background = context.Background()
	margin     = time.Duration(math.MaxInt64)
	marginLock sync.Mutex
)

func main() {
	var ttls []time.Duration
	flag.Func("ttl", "the TTL of one more lease", func(text string) error {
		ttl, err := time.ParseDuration(text)
		ttls = append(ttls, ttl)
		return err
	})
	work := flag.String("work", "", "puts, gets, scans or watches")
	flag.Parse()

	client := connect(flag.Arg(0))
	var leases []clientv3.LeaseID
	for _, ttl := range ttls {
		leases = append(leases, hold(client, ttl))
	}
	setEndpoints(client, flag.Args())
	for _, id := range leases {
		fmt.Println("lease", id)
	}

	running, stop := context.WithCancel(background)
	var tasks sync.WaitGroup
	if *work != "" {
		pending, finish := context.WithCancel(background)
		tasks.Go(func() { workInBulk(client, *work, pending) })
		tasks.Go(func() {
			sendSmallRequests(client, running)
			finish()
		})
	}
	_, err := io.Copy(io.Discard, os.Stdin)
	check("reading the input", err)
	stop()
	tasks.Wait()

	marginLock.Lock()
	fmt.Println("margin", margin.Seconds())
}

func check(what string, err error) {
	if err != nil {
		fail(fmt.Sprintf("%s has failed: %v", what, err))
	}
}

func fail(message string) {
	fmt.Println(message)
	os.Exit(1)
}

func connect(endpoint string) *clientv3.Client {
	files := transport.TLSInfo{
		CertFile: "pki/client.crt", KeyFile: "pki/client.key", TrustedCAFile: "pki/ca.crt",
	}
	tls, err := files.ClientConfig()
	check("loading the certificates", err)
	config := clientv3.Config{Endpoints: []string{endpoint}, TLS: tls, Logger: zap.NewNop()}
	client, err := clientv3.New(config)
	check("connecting", err)
	return client
}

// hold grants a lease, and returns after its first renewal.
func hold(client *clientv3.Client, ttl time.Duration) clientv3.LeaseID {
	lease, err := client.Grant(background, int64(ttl.Seconds()))
	check("a grant", err)
	renewals, err := client.KeepAlive(background, lease.ID)
	check("a keep-alive", err)
	<-renewals
	go func() {
		renewed := time.Now()
		// A concurrency.Session and its locks end when this channel is closed. The client checks
		// the deadline only once per second, so a late renewal may or may not close it.
		for range renewals {
			left := ttl - time.Since(renewed)
			if left < 0 {
				break
			}
			marginLock.Lock()
			margin = min(margin, left)
			marginLock.Unlock()
			renewed = time.Now()
		}
		fail(fmt.Sprintf("it has lost a lease %.1f s after a renewal", time.Since(renewed).Seconds()))
	}()
	return lease.ID
}

// setEndpoints leaves the client as if it had always had these endpoints, and as if its rotation
// had chosen the first one for the keep-alive stream.
func setEndpoints(client *clientv3.Client, endpoints []string) {
	nextMember := func() uint64 {
		response, err := client.Get(background, smallKey, clientv3.WithSerializable())
		check("a get", err)
		return response.Header.MemberId
	}
	first := nextMember()
	client.SetEndpoints(endpoints...)
	for connected := map[uint64]bool{first: true}; len(connected) < len(endpoints); {
		connected[nextMember()] = true
	}
	for nextMember() != first {
	}
}

// sendSmallRequests starts requests at a fixed rate, however many are pending.
func sendSmallRequests(client *clientv3.Client, running context.Context) {
	var requests sync.WaitGroup
	for ticks := time.Tick(smallInterval); running.Err() == nil; <-ticks {
		requests.Go(func() {
			ctx, cancel := context.WithTimeout(background, smallTimeout)
			defer cancel()
			_, err := client.Put(ctx, smallKey, string(make([]byte, smallLength)))
			check("a small put", err)
			_, err = client.Get(ctx, smallKey)
			check("a small get", err)
		})
	}
	requests.Wait()
}

// workInBulk leaves its unread streams open.
func workInBulk(client *clientv3.Client, work string, pending context.Context) {
	value := make([]byte, valueLength)
	rand.Read(value)
	put := func() {
		_, err := client.Put(background, largeKey, string(value))
		check("a large put", err)
	}
	list := func() {
		_, err := client.Get(background, loadedKey, clientv3.WithRange(listEnd))
		check("a list", err)
	}
	switch work {
	case "puts":
		repeat(put, pending)
	case "gets":
		repeat(list, pending)
	case "scans":
		for range unreadStreams {
			chunks, err := client.GetStream(background, loadedPrefix, clientv3.WithPrefix())
			check("a scan", err)
			first := <-chunks
			check("a scan", first.Err())
		}
	case "watches":
		for range unreadStreams {
			created := <-client.Watch(background, loadedKey, clientv3.WithCreatedNotify())
			check("a watch", created.Err())
		}
	default:
		fail("unknown work " + work)
	}
}

func repeat(request func(), pending context.Context) {
	var group sync.WaitGroup
	for range workers {
		group.Go(func() {
			for pending.Err() == nil {
				request()
			}
		})
	}
	group.Wait()
}
