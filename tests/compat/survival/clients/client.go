// An application that uses clientv3. ../application.py describes its input and output.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func watch(client *clientv3.Client, key string, revision int64) {
	var err error
	for response := range client.Watch(client.Ctx(), key, clientv3.WithRev(revision)) {
		err = response.Err()
		for _, event := range response.Events {
			fmt.Println(key, event.Kv.Version)
		}
	}
	fmt.Println(key, "failed", err)
}

func write(client *clientv3.Client) {
	for range time.Tick(3 * time.Second) {
		ctx, cancel := context.WithTimeout(client.Ctx(), 5*time.Second)
		if response, err := client.Put(ctx, "login", ""); err == nil {
			fmt.Println("login", response.Header.Revision)
		}
		cancel()
	}
}

func holdLease(client *clientv3.Client, ttl int64) {
	id := must(client.Grant(client.Ctx(), ttl)).ID
	fmt.Println("lease", id)
	for range must(client.KeepAlive(client.Ctx(), id)) {
	}
	log.Println("the library has stopped renewing lease", id)
}

func main() {
	client := must(clientv3.New(clientv3.Config{
		Endpoints: []string{"127.0.0.1:2379"}, Username: "app", Password: "secret",
		// Also limits the wait for the first keep-alive response, which is otherwise 5 seconds.
		DialTimeout: time.Minute,
	}))
	revision := must(strconv.ParseInt(os.Args[1], 10, 64))
	go watch(client, "quiet", revision)
	go watch(client, "busy", revision)
	go write(client)
	for {
		var ttl int64
		must(fmt.Scan(&ttl))
		go holdLease(client, ttl)
	}
}
