package httpapi

import (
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

	mu    sync.Mutex
	links []*link
}

// A link is a client's connection to a relay, together with the relay's connection to its target.
type link struct {
	client, server net.Conn
	// isDropped is true if neither end gets any further data, or learns that the other end has closed its connection.
	isDropped atomic.Bool
}

func startRelay(t *testing.T, target string) *relay {
	r := &relay{address: freeAddress(t), target: target}
	r.listen(t)
	t.Cleanup(r.close)
	return r
}

// listen makes a new or closed relay accept connections.
func (r *relay) listen(t *testing.T) {
	listener, err := net.Listen("tcp", r.address)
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
	server, err := net.Dial("tcp", r.target)
	if err != nil {
		_ = client.Close()
		return
	}
	l := &link{client: client, server: server}
	r.mu.Lock()
	defer r.mu.Unlock()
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
