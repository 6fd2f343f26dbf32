package memnet

import (
	"context"
	"fmt"
	"net"
	"strconv"
	"syscall"
	"time"

	"github.com/hashicorp/memberlist"
)

// A gossipTransport implements memberlist.Transport, with both packets and streams.
type gossipTransport struct {
	host    *Host
	port    string
	packets chan *memberlist.Packet
	streams chan net.Conn
	listen  *listener
}

// ListenGossip returns a memberlist transport at an ip:port address of this host. A host can have
// only one at a time.
func (h *Host) ListenGossip(address string) (memberlist.Transport, error) {
	l, err := h.listen(address)
	if err != nil {
		return nil, err
	}
	g := &gossipTransport{
		host: h, port: l.port, listen: l,
		packets: make(chan *memberlist.Packet, 256), streams: make(chan net.Conn),
	}
	h.mu.Lock()
	h.gossip = g
	h.mu.Unlock()
	go func() {
		for {
			c, err := g.listen.Accept()
			if err != nil {
				return
			}
			select {
			case g.streams <- c:
			case <-g.listen.done:
				_ = c.Close() // Closing an in-memory connection cannot fail.
				return
			}
		}
	}()
	return g, nil
}

// FinalAdvertiseAddr implements memberlist.Transport, as do the methods below.
func (g *gossipTransport) FinalAdvertiseAddr(string, int) (net.IP, int, error) {
	p, err := strconv.Atoi(g.port)
	return net.ParseIP(g.host.ip).To4(), p, err
}

func (g *gossipTransport) WriteTo(b []byte, to string) (time.Time, error) {
	ip, _, err := net.SplitHostPort(to)
	if err != nil {
		return time.Time{}, err
	}
	now, n := time.Now(), g.host.net
	if g.host.Killed() {
		return time.Time{}, fmt.Errorf("send to %s: %w", to, syscall.ENETDOWN)
	}
	if n.dropsPacket(g.host.ip, ip) {
		return now, nil
	}
	p := &memberlist.Packet{Buf: append([]byte(nil), b...), From: g.listen.Addr()}
	other := n.hostAt(ip)
	runAfter(n.delay(g.host.ip, ip), func() {
		if other != nil && !g.host.Killed() {
			other.receive(p)
		}
	})
	return now, nil
}

// receive delivers a gossip packet to the host. Like UDP, it drops the packet if the receive buffer
// is full.
func (h *Host) receive(p *memberlist.Packet) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.dead || h.gossip == nil {
		return
	}
	p.Timestamp = time.Now()
	select {
	case h.gossip.packets <- p:
	default:
	}
}

func (g *gossipTransport) PacketCh() <-chan *memberlist.Packet { return g.packets }
func (g *gossipTransport) StreamCh() <-chan net.Conn           { return g.streams }

func (g *gossipTransport) DialTimeout(to string, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return g.host.Dial(ctx, to)
}

// WriteToAddress implements memberlist.NodeAwareTransport.
func (g *gossipTransport) WriteToAddress(b []byte, to memberlist.Address) (time.Time, error) {
	return g.WriteTo(b, to.Addr)
}

// DialAddressTimeout implements memberlist.NodeAwareTransport.
func (g *gossipTransport) DialAddressTimeout(to memberlist.Address, timeout time.Duration) (net.Conn, error) {
	return g.DialTimeout(to.Addr, timeout)
}

func (g *gossipTransport) Shutdown() error {
	g.host.mu.Lock()
	g.host.gossip = nil
	g.host.mu.Unlock()
	return g.listen.Close()
}
