// Runs nine etcd clients, each with all the endpoints in the arguments, until it is killed.
// For each request, it prints the start time in Unix milliseconds, and "ok" or the error.
package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"log"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	clients = 9
	timeout = 5 * time.Second
	pause   = 50 * time.Millisecond
)

func report(name string, request func(context.Context) error) {
	started := time.Now().UnixMilli()
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()

	if err := request(ctx); err != nil {
		fmt.Printf("%d %s: %q\n", started, name, err)
	} else {
		fmt.Println(started, "ok")
	}
	time.Sleep(pause)
}

func run(key string) {
	client, err := clientv3.New(clientv3.Config{Endpoints: os.Args[1:], Logger: zap.NewNop()})
	if err != nil {
		log.Fatal(err)
	}
	var lease clientv3.LeaseID
	// The client rotates over the endpoints, so a cycle of five requests sends each to every member.
	for {
		report("put", func(ctx context.Context) error {
			_, err := client.Put(ctx, key, rand.Text())
			return err
		})
		report("get", func(ctx context.Context) error {
			_, err := client.Get(ctx, key)
			return err
		})
		report("txn", func(ctx context.Context) error {
			exists := clientv3.Compare(clientv3.Version(key), ">", 0)
			_, err := client.Txn(ctx).If(exists).Then(clientv3.OpDelete(key)).Commit()
			return err
		})
		report("grant", func(ctx context.Context) error {
			granted, err := client.Grant(ctx, 120)
			if err == nil {
				lease = granted.ID
			}
			return err
		})
		report("keep-alive", func(ctx context.Context) error {
			_, err := client.KeepAliveOnce(ctx, lease)
			return err
		})
	}
}

func main() {
	for number := range clients {
		go run(fmt.Sprint("client-", number))
	}
	select {}
}
