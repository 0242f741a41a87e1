// Package integration implements part of etcd's integration test framework on top of real Quicraft
// nodes. This file replaces cluster.go in that framework.
//
// Members are stopped with SIGKILL. Adding members through the etcd API is not supported.
package integration

import (
	"context"
	"fmt"
	"math/rand"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/testutil"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/client/pkg/v3/types"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3rpc"
	framework "go.etcd.io/etcd/tests/v3/framework/config"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"quicraft/cluster"
)

// Timeouts used by etcd's tests.
const (
	RequestWaitTimeout = 5 * time.Second
	RequestTimeout     = 20 * time.Second
	ElectionTicks      = 10
)

// Every TLS configuration that the tests request uses the cluster's certificates.
var (
	TestTLSInfo                  = certificates()
	TestTLSInfoWithSpecificUsage = TestTLSInfo
	TestTLSInfoIP                = TestTLSInfo
	TestTLSInfoExpired           = TestTLSInfo
	TestTLSInfoExpiredIP         = TestTLSInfo
	DefaultTokenJWT              = "jwt"
)

func certificates() transport.TLSInfo {
	ca, cert, key := cluster.Certificates()
	return transport.TLSInfo{TrustedCAFile: ca, CertFile: cert, KeyFile: key, ClientCertAuth: true}
}

// ClusterConfig holds the settings that tests request. NewCluster ignores unsupported ones.
type ClusterConfig struct {
	Size                        int
	PeerTLS, ClientTLS          *transport.TLSInfo
	AuthToken                   string
	QuotaBackendBytes           int64
	BackendBatchInterval        time.Duration
	MaxTxnOps, MaxRequestBytes  uint
	SnapshotCount               uint64
	SnapshotCatchUpEntries      uint64
	GRPCKeepAliveMinTime        time.Duration
	GRPCKeepAliveInterval       time.Duration
	GRPCKeepAliveTimeout        time.Duration
	GRPCAdditionalServerOptions []grpc.ServerOption
	ClientMaxCallSendMsgSize    int
	ClientMaxCallRecvMsgSize    int
	UseIP, UseBridge, UseTCP    bool
	EnableLeaseCheckpoint       bool
	LeaseCheckpointInterval     time.Duration
	LeaseCheckpointPersist      bool
	WatchProgressNotifyInterval time.Duration
	MaxLearners                 int
	DisableStrictReconfigCheck  bool
	CorruptCheckTime            time.Duration
	Metrics                     string
}

// Cluster is a running cluster.
type Cluster struct {
	Cfg     *ClusterConfig
	Members []*Member
	nodes   *cluster.Cluster
}

// NewCluster starts a cluster, and fails the test on error.
func NewCluster(t testutil.TB, cfg *ClusterConfig) *Cluster {
	t.Helper()
	assertInTestContext(t)
	options := cluster.Options{Nodes: cfg.Size, TLS: cfg.ClientTLS != nil, Relay: cfg.Size > 1}
	options.Settings = settings(cfg)
	if options.TLS {
		cfg.ClientTLS = &TestTLSInfo
	}
	nodes, err := cluster.Start(t.TempDir(), options)
	if err != nil {
		t.Fatal(err)
	}
	c := &Cluster{Cfg: cfg, nodes: nodes}
	for i, node := range nodes.Nodes {
		m := &Member{cluster: c, index: i, node: node, ClientTLSInfo: cfg.ClientTLS}
		m.Server = &Server{m}
		m.Name, m.TickMs, m.ElectionTicks = node.Name, 10, ElectionTicks
		m.MaxRequestBytes = cfg.MaxRequestBytes
		m.GRPCURL = m.url(node.Address)
		m.ClientURLs = types.MustNewURLs([]string{m.GRPCURL})
		if cfg.UseBridge {
			m.bridgeAddress = cluster.FreeAddresses(1)[0]
			m.GRPCURL = m.url(m.bridgeAddress)
			if err := m.openBridge(); err != nil {
				t.Fatal(err)
			}
		}
		if m.Client, err = NewClientV3(m); err != nil {
			t.Fatal(err)
		}
		c.Members = append(c.Members, m)
	}
	// Like etcd's implementation, wait until every member has a leader.
	for _, m := range c.Members {
		m.WaitOK(t)
	}
	return c
}

// settings returns the node.toml lines that match etcd's configuration in its own tests.
func settings(cfg *ClusterConfig) string {
	// etcd limits the request size, whereas Quicraft limits the value size.
	valueMax, storeMax := uint(3<<19), int64(2<<30)
	if cfg.MaxRequestBytes > 0 {
		valueMax = cfg.MaxRequestBytes
	}
	if cfg.QuotaBackendBytes > 0 {
		storeMax = cfg.QuotaBackendBytes
	}
	progress := cfg.WatchProgressNotifyInterval
	if progress == 0 {
		progress = v3rpc.GetProgressReportInterval()
	}
	return fmt.Sprintf("heartbeat = \"10ms\"\nelection_timeout = \"100ms\"\n"+
		"etcd_progress = \"%dms\"\nvalue_max = \"%dB\"\nstore_max = \"%dB\"\n",
		progress.Milliseconds(), valueMax-16, storeMax)
}

// Terminate stops the cluster and closes its clients.
func (c *Cluster) Terminate(testutil.TB) {
	for _, m := range c.Members {
		if m.Client != nil {
			m.Client.Close()
		}
		m.closeBridge()
	}
	c.nodes.Stop()
}

// Client returns the client of a member.
func (c *Cluster) Client(i int) *clientv3.Client { return c.Members[i].Client }

// RandClient returns the client of a random member.
func (c *Cluster) RandClient() *clientv3.Client { return c.Client(rand.Intn(len(c.Members))) }

// TakeClient makes the test responsible for closing the client of member i.
func (c *Cluster) TakeClient(i int) { c.Members[i].Client = nil }

// NewClientV3 creates an additional client for member i.
func (c *Cluster) NewClientV3(i int) (*clientv3.Client, error) { return NewClientV3(c.Members[i]) }

// Endpoints returns the URLs of all members.
func (c *Cluster) Endpoints() (urls []string) {
	for _, m := range c.Members {
		urls = append(urls, m.GRPCURL)
	}
	return urls
}

// ClusterClient creates a client with the endpoints of all members.
func (c *Cluster) ClusterClient(
	t testing.TB, options ...framework.ClientOption,
) (*clientv3.Client, error) {
	cfg, err := c.clientConfig(c.Endpoints())
	if err != nil {
		return nil, err
	}
	for _, option := range options {
		option(cfg)
	}
	client, err := clientv3.New(*cfg)
	if err == nil {
		t.Cleanup(func() { client.Close() })
	}
	return client, err
}

func (c *Cluster) clientConfig(endpoints []string) (*clientv3.Config, error) {
	cfg := &clientv3.Config{
		Endpoints:          endpoints,
		DialTimeout:        5 * time.Second,
		MaxCallSendMsgSize: c.Cfg.ClientMaxCallSendMsgSize,
		MaxCallRecvMsgSize: c.Cfg.ClientMaxCallRecvMsgSize,
		Logger:             zap.NewNop(),
	}
	if c.Cfg.ClientTLS == nil {
		return cfg, nil
	}
	var err error
	cfg.TLS, err = c.Cfg.ClientTLS.ClientConfig()
	return cfg, err
}

// WaitLeader waits until all running members agree on a leader, and returns its index.
func (c *Cluster) WaitLeader(t testing.TB) int { return c.WaitMembersForLeader(t, c.Members) }

// WaitMembersForLeader waits until the given members agree on a leader, and returns its index.
func (c *Cluster) WaitMembersForLeader(t testing.TB, members []*Member) int {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); {
		leaders := map[uint64]bool{}
		for _, m := range members {
			if m.node.Running() {
				leaders[m.Server.Lead()] = true
			}
		}
		for i, m := range members {
			if len(leaders) == 1 && m.node.Running() && leaders[uint64(m.ID())] {
				return i
			}
		}
		time.Sleep(20 * time.Millisecond)
	}
	t.Fatal("no leader within a minute")
	return -1
}

// MustNewMember skips the test, because adding members is not supported.
func (c *Cluster) MustNewMember(t testutil.TB) *Member {
	t.Skip("members cannot be added through the etcd API")
	return nil
}

// AddAndLaunchLearnerMember skips the test.
func (c *Cluster) AddAndLaunchLearnerMember(t testutil.TB) { c.MustNewMember(t) }

// InitializeMemberWithResponse skips the test.
func (c *Cluster) InitializeMemberWithResponse(
	t testutil.TB, _ *Member, _ *clientv3.MemberAddResponse,
) {
	c.MustNewMember(t)
}

// GetLearnerMembers returns the non-voting members.
func (c *Cluster) GetLearnerMembers() (learners []*pb.Member, err error) {
	list, err := c.Client(0).MemberList(context.Background())
	if err != nil {
		return nil, err
	}
	for _, m := range list.Members {
		if m.IsLearner {
			learners = append(learners, m)
		}
	}
	return learners, nil
}

// WaitClientV3 waits until the client can read.
func WaitClientV3(t testutil.TB, kv clientv3.KV) { WaitClientV3WithKey(t, kv, "/") }

// WaitClientV3WithKey waits until the client can read the given key.
func WaitClientV3WithKey(t testutil.TB, kv clientv3.KV, key string) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if _, err := kv.Get(ctx, key); err != nil {
		t.Fatal(err)
	}
}

// MakeSingleNodeClients returns a function that creates clients for the first member.
func MakeSingleNodeClients(
	t testutil.TB, c *Cluster, clients *[]*clientv3.Client,
) func() *clientv3.Client {
	return makeClients(t, c, clients, func() int { return 0 })
}

// MakeMultiNodeClients returns a function that creates clients for random members.
func MakeMultiNodeClients(
	t testutil.TB, c *Cluster, clients *[]*clientv3.Client,
) func() *clientv3.Client {
	return makeClients(t, c, clients, func() int { return rand.Intn(len(c.Members)) })
}

func makeClients(
	t testutil.TB, c *Cluster, clients *[]*clientv3.Client, choose func() int,
) func() *clientv3.Client {
	var lock sync.Mutex
	return func() *clientv3.Client {
		client, err := c.NewClientV3(choose())
		if err != nil {
			t.Fatal(err)
		}
		lock.Lock()
		defer lock.Unlock()
		*clients = append(*clients, client)
		return client
	}
}

// CloseClients closes clients.
func CloseClients(t testutil.TB, clients []*clientv3.Client) {
	for _, client := range clients {
		if err := client.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

func set(change func(*clientv3.Config)) framework.ClientOption {
	return func(cfg any) { change(cfg.(*clientv3.Config)) }
}

// WithAuth sets a client's user name and password.
func WithAuth(user, password string) framework.ClientOption {
	return set(func(cfg *clientv3.Config) { cfg.Username, cfg.Password = user, password })
}

// WithAuthToken sets a client's auth token.
func WithAuthToken(token string) framework.ClientOption {
	return set(func(cfg *clientv3.Config) { cfg.Token = token })
}

// WithEndpoints overrides a client's endpoints.
func WithEndpoints(endpoints []string) framework.ClientOption {
	return set(func(cfg *clientv3.Config) { cfg.Endpoints = endpoints })
}

// GRPCAPI holds the generated gRPC clients of one connection.
type GRPCAPI struct {
	Cluster     pb.ClusterClient
	KV          pb.KVClient
	Lease       pb.LeaseClient
	Watch       pb.WatchClient
	Maintenance pb.MaintenanceClient
	Auth        pb.AuthClient
	Lock        v3lockpb.LockClient
	Election    v3electionpb.ElectionClient
}
