package integration

import (
	"context"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/testutil"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/client/pkg/v3/types"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/pkg/v3/grpctesting"
	"go.etcd.io/etcd/server/v3/config"
	"quicraft/cluster"
)

// Member is a cluster member, with a client that connects only to it.
type Member struct {
	config.ServerConfig
	Client        *clientv3.Client
	ServerClient  *clientv3.Client
	ClientTLSInfo *transport.TLSInfo
	GRPCURL       string
	Server        *Server
	cluster       *Cluster
	index         int
	node          *cluster.Node
	bridge        *bridge
	bridgeAddress string
}

// Server emulates the status methods of etcd's embedded server.
type Server struct{ member *Member }

// NewClientV3 creates a client that connects only to this member.
func NewClientV3(m *Member) (*clientv3.Client, error) {
	cfg, err := m.cluster.clientConfig([]string{m.GRPCURL})
	if err != nil {
		return nil, err
	}
	return clientv3.New(*cfg)
}

func (m *Member) url(address string) string {
	if m.ClientTLSInfo != nil {
		return "https://" + address
	}
	return "http://" + address
}

// Stop kills the member with SIGKILL and keeps its data.
func (m *Member) Stop(testutil.TB) { m.Close() }

// Terminate kills the member. Its data is removed when the test finishes.
func (m *Member) Terminate(testutil.TB) { m.Close() }

// Close kills the member and closes its bridge.
func (m *Member) Close() {
	m.closeBridge()
	m.node.Kill()
}

// Restart starts a stopped member.
func (m *Member) Restart(testutil.TB) error { return m.Launch() }

// Launch starts the member and opens its bridge, if it has one.
func (m *Member) Launch() error {
	if err := m.node.Start(); err != nil || m.bridgeAddress == "" {
		return err
	}
	return m.openBridge()
}

// StopNotify returns a closed channel, because Stop already waits for the process to exit.
func (m *Member) StopNotify() <-chan struct{} {
	done := make(chan struct{})
	close(done)
	return done
}

// ReadyNotify returns a closed channel, because NewCluster already waits for all members.
func (m *Member) ReadyNotify() <-chan struct{} { return m.StopNotify() }

// WaitStarted waits until the member serves a serializable read.
func (m *Member) WaitStarted(t testutil.TB) {
	m.wait(t, func(ctx context.Context) error {
		_, err := m.Client.Get(ctx, "/", clientv3.WithSerializable())
		return err
	})
}

// WaitOK waits until the member has a leader.
func (m *Member) WaitOK(t testutil.TB) {
	m.wait(t, func(ctx context.Context) error {
		_, err := m.Client.Get(ctx, "/")
		return err
	})
}

func (m *Member) wait(t testutil.TB, probe func(context.Context) error) {
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(20 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		err := probe(ctx)
		cancel()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("%s: %v", m.Name, err)
		}
	}
}

// ID returns the member ID.
func (m *Member) ID() types.ID { return m.Server.MemberID() }

// MemberID returns the member ID, or 0 if the member does not respond.
func (s *Server) MemberID() types.ID {
	if status := s.status(); status != nil {
		return types.ID(status.Header.MemberId)
	}
	return 0
}

// Lead returns the leader's ID, or 0 if the member has no leader.
func (s *Server) Lead() uint64 {
	if status := s.status(); status != nil {
		return status.Leader
	}
	return 0
}

func (s *Server) status() *clientv3.StatusResponse {
	client, err := NewClientV3(s.member)
	if err != nil {
		return nil
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	status, err := client.Status(ctx, s.member.GRPCURL)
	if err != nil {
		return nil
	}
	return status
}

// CheckLeaderTransition waits for a leader other than old, and returns its ID.
func CheckLeaderTransition(m *Member, old uint64) uint64 {
	for {
		if now := m.Server.Lead(); now != 0 && now != old {
			return now
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// InjectPartition partitions this member from the given members.
func (m *Member) InjectPartition(_ testutil.TB, others ...*Member) { m.cut(others, true) }

// RecoverPartition heals the partition between this member and the given members.
func (m *Member) RecoverPartition(_ testutil.TB, others ...*Member) { m.cut(others, false) }

// Pause partitions this member from all other members.
func (m *Member) Pause() { m.cut(m.cluster.Members, true) }

// Resume heals the partition created by Pause.
func (m *Member) Resume() { m.cut(m.cluster.Members, false) }

func (m *Member) cut(others []*Member, cut bool) {
	for _, other := range others {
		m.cluster.nodes.Cut(m.index, other.index, cut)
	}
}

// Bridge returns the proxy between the member and its clients.
func (m *Member) Bridge() Bridge { return m.bridge }

func (m *Member) openBridge() error {
	listener, err := net.Listen("tcp", m.bridgeAddress)
	if err == nil {
		m.bridge = newBridge(dialer(m.node.Address), listener)
	}
	return err
}

func (m *Member) closeBridge() {
	if m.bridge != nil {
		m.bridge.Close()
		m.bridge = nil
	}
}

type dialer string

func (d dialer) Dial() (net.Conn, error) { return net.Dial("tcp", string(d)) }

// URL returns the member's client URL.
func (m *Member) URL() string { return m.ClientURLs[0].String() }

// GRPCPortNumber returns the port of the member's client URL.
func (m *Member) GRPCPortNumber() string { return m.ClientURLs[0].Port() }

// RecordedRequests returns nil, because requests are handled in another process.
func (m *Member) RecordedRequests() []grpctesting.RequestInfo { return nil }

// Metric returns the value of a member's metric, or "0" if no series has these labels.
func (m *Member) Metric(name string, labels ...string) (string, error) {
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	response, err := client.Get(m.URL() + "/metrics")
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil {
		return "", err
	}
lines:
	for line := range strings.Lines(string(text)) {
		for _, label := range labels {
			if !strings.Contains(line, label) {
				continue lines
			}
		}
		if fields := strings.Fields(line); strings.HasPrefix(line, name) && len(fields) > 1 {
			return fields[1], nil
		}
	}
	return "0", nil
}
