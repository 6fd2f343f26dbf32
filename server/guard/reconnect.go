package guard

import (
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/methods"
)

// A load balancer that passes TCP through, such as a Kubernetes Service, chooses a node once for each
// connection, and leaves the connection in place when that node stops being ready. So a node that is not
// ready asks its clients to reconnect: with GOAWAY in gRPC, and with "Connection: close" in HTTP. It
// still answers all calls that they have sent.

// reconnectInterval is the least age of a connection whose client is asked to reconnect, unless the
// node is stopping. It bounds the rate of handshakes while no node is ready.
const reconnectInterval = 5 * time.Second

// A reconnector asks the client of one connection to reconnect. It is safe for concurrent use.
type reconnector struct {
	conn   *admission.Conn
	opened time.Time
	// once guards the call of Drain, and refused the timer of reconnectIfStillRefused.
	once, refused sync.Once
}

// reconnect asks the client to send its further calls on a new connection. It does not block, and only its first call has an effect.
func (r *reconnector) reconnect() {
	r.once.Do(func() { go r.conn.Drain() }) // Drain may block, at most until the connection ends.
}

// reconnectIfStillRefused asks the client of a connection without room to reconnect, unless it gets room soon. A load balancer may
// then choose another node. The delay bounds the rate of handshakes.
func (c connInfo) reconnectIfStillRefused() {
	c.reconnector.refused.Do(func() {
		time.AfterFunc(closeGrace, func() {
			if c.account.isStranger() {
				c.reconnector.reconnect()
			}
		})
	})
}

// reconnectIfUnready asks the client of a call of method on conn to reconnect if this node is not ready. It does so only for
// the calls of applications, because nodes, regions and operators choose their node themselves.
func (g *Guard) reconnectIfUnready(conn *connInfo, method string) {
	isStopping := g.isStopping()
	isUnready := isStopping || !g.cfg.IsReady()
	if !isUnready || methods.Priority(method) != admission.Normal {
		return
	}
	r := conn.reconnector
	if r == nil {
		return
	}
	if isStopping || time.Since(r.opened) >= reconnectInterval {
		r.reconnect()
	}
}
