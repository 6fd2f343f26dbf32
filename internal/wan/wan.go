// Package wan makes connections within one machine as slow as those between regions, for
// the demo and for tests.
package wan

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"time"
)

// A Link dials connections that have a round trip, and can be cut. Safe for concurrent use.
type Link struct {
	delay time.Duration // of one way

	mu  sync.Mutex      // guards the rest
	up  context.Context // ends when the link is cut
	cut context.CancelFunc
}

// New returns a link that is not cut.
func New(roundTrip time.Duration) *Link {
	l := &Link{delay: roundTrip / 2}
	l.up, l.cut = context.WithCancel(context.Background())
	return l
}

// Cut breaks all connections and refuses new ones, or with false allows them again.
func (l *Link) Cut(cut bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if cut {
		l.cut()
	} else if l.up.Err() != nil {
		l.up, l.cut = context.WithCancel(context.Background())
	}
}

// Dial connects to a TCP address.
func (l *Link) Dial(ctx context.Context, address string) (net.Conn, error) {
	l.mu.Lock()
	up := l.up
	l.mu.Unlock()
	if up.Err() != nil {
		return nil, errors.New("the link is cut")
	}
	far, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	near, inner := net.Pipe()
	open, end := context.WithCancel(up)
	context.AfterFunc(open, func() { _, _ = far.Close(), inner.Close() }) // nobody could act on an error
	go l.carry(far, inner, end)
	go l.carry(inner, far, end)
	return near, nil
}

// carry writes what it reads a delay later, until reading fails. It calls end when either does.
func (l *Link) carry(to, from net.Conn, end func()) {
	type piece struct {
		data []byte
		due  time.Time
	}
	underWay := make(chan piece, 1024)
	go func() {
		defer close(underWay)
		buf := make([]byte, 32<<10)
		for n, err := from.Read(buf); err == nil; n, err = from.Read(buf) {
			underWay <- piece{slices.Clone(buf[:n]), time.Now().Add(l.delay)}
		}
	}()
	defer end()
	for p := range underWay {
		time.Sleep(time.Until(p.due))
		if _, err := to.Write(p.data); err != nil {
			end()
		}
	}
}
