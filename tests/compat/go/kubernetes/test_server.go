// Package testserver replaces the Kubernetes package of the same name, so that each test gets a new
// three-node Quicraft cluster instead of an embedded etcd.
package testserver

import (
	"fmt"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
	"quicraft/cluster"
)

// NewTestConfig returns an etcd configuration. RunEtcd ignores unsupported settings.
func NewTestConfig(testing.TB) *embed.Config {
	return embed.NewConfig()
}

// RunEtcd starts a cluster that is stopped when the test finishes, and returns a client.
func RunEtcd(t testing.TB, settings *embed.Config) *kubernetes.Client {
	t.Helper()
	options := cluster.Options{Nodes: 3}
	if settings != nil {
		if !settings.ClientTLSInfo.Empty() {
			t.Skip("nodes only use certificates from the cluster's CA")
		}
		if interval := settings.WatchProgressNotifyInterval.Milliseconds(); interval > 0 {
			options.Settings = fmt.Sprintf("etcd_progress = \"%dms\"\n", interval)
		}
	}
	servers, err := cluster.Start(t.TempDir(), options)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(servers.Stop)
	config := clientv3.Config{DialTimeout: 10 * time.Second, Logger: zap.NewNop()}
	for _, node := range servers.Nodes {
		config.Endpoints = append(config.Endpoints, "http://"+node.Address)
	}
	client, err := kubernetes.New(config)
	if err != nil {
		t.Fatal(err)
	}
	// Some tests count the requests.
	lists := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.KV = storagetesting.NewKVRecorder(client.KV, lists)
	client.Kubernetes = lists
	return client
}
