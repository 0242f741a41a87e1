// Package cluster runs real Quicraft clusters for third-party Go test suites.
//
// COMPAT_PROGRAM is the path of the Quicraft binary. COMPAT_CERTS is a directory with certificates
// for the nodes n1 to n5 and for a client.
package cluster

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"math/rand"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"
)

// Options configures a cluster.
type Options struct {
	Nodes int
	// Whether the etcd port uses mutual TLS. Otherwise it uses plaintext.
	TLS bool
	// Whether peer traffic goes through a relay. Required for Cut, but adds latency.
	Relay bool
	// Additional lines for node.toml.
	Settings string
}

// Cluster is a running cluster. Its nodes exit when the test process exits, if not before.
type Cluster struct {
	Nodes []*Node
	relay *relay
	isTLS bool
}

// Node is a cluster member, running or stopped.
type Node struct {
	Name string
	// Address of the node's etcd port, such as 127.0.0.1:2379.
	Address string
	config  string
	process *exec.Cmd
	stdin   io.Closer
}

// Timeout for starting a node or a cluster, long enough for a busy machine.
const startTimeout = time.Minute

// Certificates returns the paths of the CA certificate, client certificate and client key.
func Certificates() (ca, cert, key string) {
	path := func(name string) string { return filepath.Join(os.Getenv("COMPAT_CERTS"), name) }
	return path("ca.crt"), path("client.crt"), path("client.key")
}

// Start bootstraps a cluster in dir, and waits until it serves reads.
func Start(dir string, options Options) (*Cluster, error) {
	c := &Cluster{isTLS: options.TLS}
	if err := c.start(dir, options); err != nil {
		// Do not leave running nodes behind for the next test.
		c.Stop()
		return nil, err
	}
	return c, nil
}

func (c *Cluster) start(dir string, options Options) error {
	n := options.Nodes
	var members strings.Builder
	ports := FreeAddresses(3 * n)
	if options.TLS {
		options.Settings += "etcd_tls = \"mutual\"\n"
	} else {
		options.Settings += "etcd_tls = \"off\"\n"
	}
	peers, clients, etcdPorts := ports[:n], ports[n:2*n], ports[2*n:]
	advertised := peers
	if options.Relay {
		var err error
		if c.relay, err = newRelay(peers); err != nil {
			return err
		}
		advertised = c.relay.fronts
	}
	for i := range n {
		name := fmt.Sprintf("n%d", i+1)
		config := filepath.Join(dir, name+".toml")
		c.Nodes = append(c.Nodes, &Node{Name: name, Address: etcdPorts[i], config: config})
		fmt.Fprintf(&members, "[[members]]\nid = %d\nname = %q\npeer = %q\nclient = %q\n",
			i+1, name, advertised[i], clients[i])
	}
	for i, node := range c.Nodes {
		var text strings.Builder
		fmt.Fprintf(&text, "name = %q\ndata = %q\ncerts = %q\n", node.Name,
			filepath.Join(dir, node.Name), os.Getenv("COMPAT_CERTS"))
		fmt.Fprintf(&text, "peer_listen = %q\nclient_listen = %q\netcd_listen = %q\n",
			peers[i], clients[i], node.Address)
		// Use small WAL segments, because each test creates a new cluster.
		fmt.Fprintf(&text, "segment = \"4MiB\"\n%s%s", options.Settings, members.String())
		if err := os.WriteFile(node.config, []byte(text.String()), 0o600); err != nil {
			return err
		}
		if out, err := node.command("--init").CombinedOutput(); err != nil {
			return fmt.Errorf("%s: %s", node.Name, out)
		}
	}
	for _, node := range c.Nodes {
		if err := node.Start(); err != nil {
			return err
		}
	}
	return c.wait(options.TLS)
}

// Stop kills all nodes.
func (c *Cluster) Stop() {
	for _, node := range c.Nodes {
		node.Kill()
	}
	if c.relay != nil {
		c.relay.stop()
	}
}

// Restart stops a node gracefully, starts it again, and waits until every node serves reads.
func (c *Cluster) Restart(node *Node) error {
	if err := node.process.Process.Signal(syscall.SIGTERM); err != nil {
		return err
	}
	if err := node.process.Wait(); err != nil {
		return fmt.Errorf("%s: %w: %s", node.Name, err, node.Log())
	}
	if err := node.Start(); err != nil {
		return err
	}
	return c.wait(c.isTLS)
}

// Cut partitions two nodes from each other, or heals the partition if cut is false.
func (c *Cluster) Cut(a, b int, cut bool) {
	c.relay.cuts[a][b].Store(cut)
	c.relay.cuts[b][a].Store(cut)
}

// Start starts a stopped node, and waits until its etcd port accepts connections.
func (n *Node) Start() error {
	log, err := os.OpenFile(n.config+".log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	n.process = n.command("--stop-on-stdin-eof")
	n.process.Stderr = log
	if n.stdin, err = n.process.StdinPipe(); err != nil {
		return err
	}
	if err := n.process.Start(); err != nil {
		return err
	}
	for deadline := time.Now().Add(startTimeout); ; time.Sleep(5 * time.Millisecond) {
		connection, err := net.Dial("tcp", n.Address)
		if err == nil {
			return connection.Close()
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("%s did not start: %s", n.Name, n.Log())
		}
	}
}

// Kill sends SIGKILL to the node, if it is running.
func (n *Node) Kill() {
	if n.process != nil {
		_ = n.process.Process.Kill()
		_ = n.process.Wait()
		n.process = nil
	}
}

// HasServed reports whether the node has received a call of this method since it started. The node
// must not use TLS.
func (n *Node) HasServed(method string) bool {
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	response, err := client.Get("http://" + n.Address + "/metrics")
	if err != nil {
		return false
	}
	defer response.Body.Close()
	page, _ := io.ReadAll(response.Body)
	return regexp.MustCompile(`grpc_server_started_total\{.*"` + method + `".*\} [1-9]`).Match(page)
}

// Running reports whether the node was started and has not been killed.
func (n *Node) Running() bool { return n.process != nil }

// Log returns what the node has logged.
func (n *Node) Log() string {
	text, _ := os.ReadFile(n.config + ".log")
	return string(text)
}

func (n *Node) command(argument string) *exec.Cmd {
	return exec.Command(os.Getenv("COMPAT_PROGRAM"), "node", argument, "--config", n.config)
}

// wait blocks until every node can serve a linearizable read.
func (c *Cluster) wait(withTLS bool) error {
	scheme, transport := "http", &http.Transport{DisableKeepAlives: true}
	if withTLS {
		ca, cert, key := Certificates()
		pair, err := tls.LoadX509KeyPair(cert, key)
		if err != nil {
			return err
		}
		text, err := os.ReadFile(ca)
		if err != nil {
			return err
		}
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM(text)
		transport.TLSClientConfig = &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{pair}}
		scheme = "https"
	}
	client := http.Client{Transport: transport, Timeout: startTimeout}
	for deadline := time.Now().Add(startTimeout); ; time.Sleep(20 * time.Millisecond) {
		ready := 0
		for _, node := range c.Nodes {
			response, err := client.Get(scheme + "://" + node.Address + "/health")
			if err == nil {
				response.Body.Close()
				if response.StatusCode == http.StatusOK {
					ready++
				}
			}
		}
		if ready == len(c.Nodes) {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("no leader within %v: %s", startTimeout, c.Nodes[0].Log())
		}
	}
}

// FreeAddresses returns n addresses that were just free for both UDP and TCP. Their ports are below
// the ephemeral range, so that they stay free while a node is down.
func FreeAddresses(n int) []string {
	var found []string
	for len(found) < n {
		address := fmt.Sprintf("127.0.0.1:%d", 10_000+rand.Intn(22_000))
		tcp, err := net.Listen("tcp", address)
		if err != nil {
			continue
		}
		defer tcp.Close()
		udp, err := net.ListenPacket("udp", address)
		if err != nil {
			continue
		}
		defer udp.Close()
		found = append(found, address)
	}
	return found
}
