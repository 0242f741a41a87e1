package cluster

import (
	"errors"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
)

// relay forwards packets between nodes, so that tests can partition the network. Nodes are
// configured with the relay's addresses, and the relay identifies a sender by its source port.
type relay struct {
	fronts  []string
	sockets []*net.UDPConn
	cuts    [][]atomic.Bool
	pumps   sync.WaitGroup
}

func newRelay(nodes []string) (*relay, error) {
	r := &relay{cuts: make([][]atomic.Bool, len(nodes))}
	ports := make([]netip.AddrPort, len(nodes))
	for i, node := range nodes {
		r.cuts[i], ports[i] = make([]atomic.Bool, len(nodes)), netip.MustParseAddrPort(node)
	}
	for to := range nodes {
		front, err := r.listen()
		if err != nil {
			return nil, err
		}
		r.fronts = append(r.fronts, front.LocalAddr().String())
		// Each sender has a dedicated socket toward the receiver, which sends its replies there.
		senders := map[netip.AddrPort]func([]byte){}
		for from := range nodes {
			back, err := r.listen()
			if err != nil {
				return nil, err
			}
			senders[ports[from]] = r.link(from, to, back, ports[to])
			reply := r.link(to, from, front, ports[from])
			r.pump(back, func(_ netip.AddrPort, packet []byte) { reply(packet) })
		}
		r.pump(front, func(sender netip.AddrPort, packet []byte) {
			if send := senders[sender]; send != nil {
				send(packet)
			}
		})
	}
	return r, nil
}

func (r *relay) stop() {
	for _, socket := range r.sockets {
		socket.Close()
	}
	r.pumps.Wait()
}

func (r *relay) listen() (*net.UDPConn, error) {
	socket, err := net.ListenUDP("udp4", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err == nil {
		r.sockets = append(r.sockets, socket)
	}
	return socket, err
}

// link returns a function that forwards packets between two nodes, unless they are partitioned.
func (r *relay) link(from, to int, socket *net.UDPConn, port netip.AddrPort) func([]byte) {
	return func(packet []byte) {
		if !r.cuts[from][to].Load() {
			_, _ = socket.WriteToUDPAddrPort(packet, port)
		}
	}
}

// pump passes each received packet to handle until the socket is closed.
func (r *relay) pump(socket *net.UDPConn, handle func(netip.AddrPort, []byte)) {
	r.pumps.Go(func() {
		for buffer := make([]byte, 1<<16); ; {
			n, sender, err := socket.ReadFromUDPAddrPort(buffer)
			switch {
			case err == nil:
				handle(sender, buffer[:n])
			case errors.Is(err, net.ErrClosed):
				return
			}
		}
	})
}
