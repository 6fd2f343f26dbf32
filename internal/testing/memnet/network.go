// Package memnet is an in-memory network for clusters that run inside one process. It models
// TCP connections and the UDP packets of gossip, with latency, loss, partitions and crashes. It
// opens no sockets and blocks only in ways that testing/synctest counts as idle, so it works on
// both real and virtual time.
package memnet

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// Config describes the links of a healthy network. With the zero value, every message arrives
// immediately.
type Config struct {
	Latency time.Duration // Latency is the minimum one-way delay of a message.
	Jitter  time.Duration // Jitter is the mean of an exponentially distributed extra delay.
	Loss    float64       // Loss is the probability that a packet is dropped or a TCP segment is retransmitted.
	Seed    uint64        // Seed initializes the generator that draws delays and losses.
}

// A Network connects hosts. It is safe for concurrent use.
type Network struct {
	// mu guards the fields below. It is never held while a pipe's mutex is acquired.
	mu    sync.Mutex
	rnd   *rand.Rand
	hosts map[string]*Host
	// cut holds the directed links that are cut.
	cut   map[link]bool
	conns map[*conn]struct{}
	// distance holds the one-way delays that SetDistance added to links.
	distance map[link]time.Duration
	// latency is Config.Latency.
	latency time.Duration
	// jitter is Config.Jitter.
	jitter time.Duration
	// extraJitter is the jitter that Degrade added.
	extraJitter time.Duration
	// loss is Config.Loss.
	loss float64
	// extraLoss is the loss probability that Degrade added.
	extraLoss float64
	// messages is the result of Messages.
	messages int
}

type link struct{ from, to string }

// firstEphemeralPort is the lowest local port of an outgoing connection.
const firstEphemeralPort = 1 << 15

// retransmitDelay is the extra delay of a TCP segment each time it is lost.
const retransmitDelay = 200 * time.Millisecond

// New returns a network without hosts.
func New(cfg Config) *Network {
	return &Network{
		rnd: rand.New(rand.NewPCG(cfg.Seed, 2)), hosts: make(map[string]*Host), cut: make(map[link]bool), conns: make(map[*conn]struct{}),
		latency: cfg.Latency, jitter: cfg.Jitter, loss: cfg.Loss, distance: make(map[link]time.Duration),
	}
}

// A Host is the network stack of one process. A process that restarts gets a new Host with the
// same IP address. Host implements server.Network.
type Host struct {
	net *Network
	ip  string
	// dials counts the outgoing connections, so that each gets a port of its own.
	dials atomic.Uint32

	mu   sync.Mutex // guards the fields below
	dead bool
	// listeners is keyed by port.
	listeners map[string]*listener
	gossip    *gossipTransport
}

// NewHost adds a host with the given IP address. It replaces any earlier host with that address.
func (n *Network) NewHost(ip string) *Host {
	n.mu.Lock()
	defer n.mu.Unlock()
	h := &Host{net: n, ip: ip, listeners: make(map[string]*listener)}
	n.hosts[ip] = h
	return h
}

func (n *Network) hostAt(ip string) *Host {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.hosts[ip]
}

func (n *Network) isCut(from, to string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.cut[link{from, to}]
}

// SetCut cuts or restores the link from one IP address to another, in that direction only. A cut
// link drops packets, and holds back the data of connections until the link is restored.
func (n *Network) SetCut(from, to string, cut bool) {
	n.mu.Lock()
	if cut {
		n.cut[link{from, to}] = true
	} else {
		delete(n.cut, link{from, to})
	}
	n.mu.Unlock()
	n.wakeAll()
}

// BlockPort resets the connections from the host's IP address to the given port of any host, and refuses new ones
// until Network.Heal, as a firewall would.
func (h *Host) BlockPort(port string) {
	h.net.SetCut(h.ip, ":"+port, true)
	for _, c := range h.net.allConns() {
		if c.out.from == h.ip && strings.HasSuffix(c.remote.String(), ":"+port) {
			c.reset()
		}
	}
}

// SetDistance adds half of roundTrip to the delay of each message between two IP addresses.
func (n *Network) SetDistance(a, b string, roundTrip time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.distance[link{a, b}], n.distance[link{b, a}] = roundTrip/2, roundTrip/2
}

// Heal restores all links and undoes Degrade.
func (n *Network) Heal() {
	n.mu.Lock()
	clear(n.cut)
	n.extraJitter, n.extraLoss = 0, 0
	n.mu.Unlock()
	n.wakeAll()
}

func (n *Network) wakeAll() {
	for _, c := range n.allConns() {
		c.in.wake()
	}
}

func (n *Network) allConns() []*conn {
	n.mu.Lock()
	defer n.mu.Unlock()
	all := make([]*conn, 0, len(n.conns))
	for c := range n.conns {
		all = append(all, c)
	}
	return all
}

// Degrade adds jitter and loss to all links, until the next call of Degrade or Heal.
func (n *Network) Degrade(jitter time.Duration, loss float64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.extraJitter, n.extraLoss = jitter, loss
}

// Messages returns the number of packets and writes to connections that the network has carried.
func (n *Network) Messages() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.messages
}

// delay returns a random one-way delay for a message, including retransmissions.
func (n *Network) delay(from, to string) time.Duration {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.messages++
	d := n.latency + n.distance[link{from, to}] + time.Duration(n.rnd.ExpFloat64()*float64(n.jitter+n.extraJitter))
	for range 5 {
		if n.rnd.Float64() >= n.loss+n.extraLoss {
			break
		}
		d += retransmitDelay
	}
	return min(d, 3*time.Second)
}

// dropsPacket decides whether a packet is lost, either at random or because the link is cut.
func (n *Network) dropsPacket(from, to string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.cut[link{from, to}] || n.rnd.Float64() < n.loss+n.extraLoss
}

func (n *Network) addConn(c *conn) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.conns[c] = struct{}{}
}

func (n *Network) removeConn(c *conn) {
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.conns, c)
}

// Kill takes the host off the network, as if its process had crashed. Data in flight is lost, and
// all connections of the host are reset.
func (h *Host) Kill() {
	h.mu.Lock()
	h.dead = true
	h.mu.Unlock()
	for _, c := range h.net.allConns() {
		if c.in.from == h.ip || c.in.to == h.ip {
			c.reset()
		}
	}
}

// Killed reports whether Kill has been called.
func (h *Host) Killed() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.dead
}

// connectTimeout bounds a call of Dial, as an operating system bounds a connection attempt.
const connectTimeout = 10 * time.Second

// connectRetryDelay is how often Dial repeats an attempt that got no response, as TCP repeats a SYN.
const connectRetryDelay = time.Second

// Dial connects to the listener at an ip:port address, which takes one round trip. If the link is
// cut or no host has that IP address, Dial retries until ctx ends or connectTimeout has passed.
func (h *Host) Dial(ctx context.Context, to string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	ip, port, err := net.SplitHostPort(to)
	if err != nil {
		return nil, err
	}
	fail := func(err error) (net.Conn, error) {
		return nil, &net.OpError{Op: "dial", Net: "tcp", Addr: address(to), Err: err}
	}
	if h.Killed() {
		return fail(syscall.ENETDOWN)
	}
	if sleep(ctx, h.net.delay(h.ip, ip)+h.net.delay(ip, h.ip)) != nil {
		return fail(os.ErrDeadlineExceeded)
	}
	if h.Killed() {
		return fail(syscall.ENETDOWN)
	}
	other := h.net.hostAt(ip)
	for other == nil || h.net.isCut(h.ip, ip) || h.net.isCut(ip, h.ip) {
		if sleep(ctx, connectRetryDelay) != nil {
			return fail(os.ErrDeadlineExceeded)
		}
		if h.Killed() {
			return fail(syscall.ENETDOWN)
		}
		other = h.net.hostAt(ip)
	}
	l := other.listener(port)
	if l == nil || h.net.isCut(h.ip, ":"+port) {
		return fail(syscall.ECONNREFUSED)
	}
	forward, back := newPipes(h.net, h.ip, ip)
	localPort := strconv.Itoa(firstEphemeralPort + int(h.dials.Add(1)%firstEphemeralPort))
	client := &conn{in: back, out: forward, local: address(net.JoinHostPort(h.ip, localPort)), remote: address(to)}
	server := &conn{in: forward, out: back, local: client.remote, remote: client.local}
	h.net.addConn(client)
	h.net.addConn(server)
	select {
	case l.backlog <- server:
		return client, nil
	case <-l.done:
	default: // The backlog is full.
	}
	client.reset()
	server.reset()
	return fail(syscall.ECONNREFUSED)
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// A listener implements net.Listener.
type listener struct {
	host    *Host
	port    string
	backlog chan net.Conn
	done    chan struct{}
	once    sync.Once
}

// Listen accepts connections at an ip:port address of this host.
func (h *Host) Listen(address string) (net.Listener, error) {
	l, err := h.listen(address)
	if err != nil {
		return nil, err
	}
	return l, nil
}

func (h *Host) listen(address string) (*listener, error) {
	ip, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case ip != h.ip:
		return nil, fmt.Errorf("listen on %s: %w", address, syscall.EADDRNOTAVAIL)
	case h.listeners[port] != nil:
		return nil, fmt.Errorf("listen on %s: %w", address, syscall.EADDRINUSE)
	}
	l := &listener{host: h, port: port, backlog: make(chan net.Conn, 128), done: make(chan struct{})}
	h.listeners[port] = l
	return l, nil
}

func (h *Host) listener(port string) *listener {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.dead {
		return nil
	}
	return h.listeners[port]
}

func (l *listener) Accept() (net.Conn, error) {
	select {
	case c := <-l.backlog:
		return c, nil
	case <-l.done:
		return nil, net.ErrClosed
	}
}

func (l *listener) Close() error {
	l.once.Do(func() {
		close(l.done)
		l.host.mu.Lock()
		defer l.host.mu.Unlock()
		delete(l.host.listeners, l.port)
	})
	return nil
}

func (l *listener) Addr() net.Addr { return address(net.JoinHostPort(l.host.ip, l.port)) }
