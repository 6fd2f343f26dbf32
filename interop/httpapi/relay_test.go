package httpapi

import (
	"context"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"
)

// A relay forwards TCP connections to one address, as a load balancer or a NAT gateway does.
type relay struct {
	address, target string
	listener        net.Listener
	accepting       sync.WaitGroup
	// from is the network of address, and to that of target.
	from, to network

	mu    sync.Mutex
	links []*link
	// isCut is true if new connections are dropped too.
	isCut bool
}

// A network is that of the test, or a netfault.Namespace.
type network interface {
	Listen(network, address string) (net.Listener, error)
	Dial(ctx context.Context, network, address string) (net.Conn, error)
}

type testNetwork struct{}

func (testNetwork) Listen(network, address string) (net.Listener, error) {
	return net.Listen(network, address)
}

func (testNetwork) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, network, address)
}

// A link is a client's connection to a relay, together with the relay's connection to its target.
type link struct {
	client, server net.Conn
	// isDropped is true if neither end gets any further data, or learns that the other end has closed its connection.
	isDropped atomic.Bool
}

func startRelay(t *testing.T, target string) *relay {
	return startRelayBetween(t, testNetwork{}, freeAddress(t), testNetwork{}, target)
}

func startRelayBetween(t *testing.T, from network, address string, to network, target string) *relay {
	r := &relay{address: address, target: target, from: from, to: to}
	r.listen(t)
	t.Cleanup(r.close)
	return r
}

// listen makes a new or closed relay accept connections.
func (r *relay) listen(t *testing.T) {
	listener, err := r.from.Listen("tcp", r.address)
	check(t, err)
	r.listener = listener
	r.accepting.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			r.connect(client)
		}
	})
}

func (r *relay) connect(client net.Conn) {
	server, err := r.to.Dial(context.Background(), "tcp", r.target)
	if err != nil {
		_ = client.Close()
		return
	}
	l := &link{client: client, server: server}
	r.mu.Lock()
	defer r.mu.Unlock()
	l.isDropped.Store(r.isCut)
	r.links = append(r.links, l)
	go l.forward(client, server)
	go l.forward(server, client)
}

// dropConnections silently drops all open connections. New connections work.
func (r *relay) dropConnections() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, l := range r.links {
		l.isDropped.Store(true)
	}
}

// setCut begins or ends a cut, in which all connections are silently dropped.
func (r *relay) setCut(isCut bool) {
	r.mu.Lock()
	r.isCut = isCut
	r.mu.Unlock()
	if isCut {
		r.dropConnections()
	}
}

// close closes all connections, and makes the relay's address refuse new ones.
func (r *relay) close() {
	_ = r.listener.Close()
	r.accepting.Wait()
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, l := range r.links {
		l.close()
	}
	r.links = nil
}

func (l *link) forward(from io.Reader, to io.Writer) {
	buffer := make([]byte, 16<<10)
	for {
		n, err := from.Read(buffer)
		if l.isDropped.Load() {
			return
		}
		if _, writeErr := to.Write(buffer[:n]); err != nil || writeErr != nil {
			l.close()
			return
		}
	}
}

func (l *link) close() {
	_ = l.client.Close()
	_ = l.server.Close()
}
