package cli

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"time"
)

// A wanLink simulates the network between two regions on one machine, for the demo and for tests. It dials
// connections with an added round-trip time, and can be cut. It is safe for concurrent use.
type wanLink struct {
	delay time.Duration // the one-way delay

	mu  sync.Mutex      // guards the fields below
	up  context.Context // cancelled when the link is cut
	cut context.CancelFunc
}

// newWANLink returns a link that is not cut.
func newWANLink(roundTrip time.Duration) *wanLink {
	l := &wanLink{delay: roundTrip / 2}
	l.up, l.cut = context.WithCancel(context.Background())
	return l
}

// Cut(true) closes all connections and makes Dial fail. Cut(false) restores the link.
func (l *wanLink) Cut(cut bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if cut {
		l.cut()
	} else if l.up.Err() != nil {
		l.up, l.cut = context.WithCancel(context.Background())
	}
}

// Dial connects to a TCP address.
func (l *wanLink) Dial(ctx context.Context, address string) (net.Conn, error) {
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
	// there is no caller to report an error to
	context.AfterFunc(open, func() { _, _ = far.Close(), inner.Close() })
	go l.forward(far, inner, end)
	go l.forward(inner, far, end)
	return near, nil
}

// forward copies data from one connection to the other with the link's delay, until a read fails.
// It calls end when a read or a write fails.
func (l *wanLink) forward(to, from net.Conn, end func()) {
	type piece struct {
		data []byte
		due  time.Time
	}
	inFlight := make(chan piece, 1024)
	go func() {
		defer close(inFlight)
		buf := make([]byte, 32<<10)
		for n, err := from.Read(buf); err == nil; n, err = from.Read(buf) {
			inFlight <- piece{slices.Clone(buf[:n]), time.Now().Add(l.delay)}
		}
	}()
	defer end()
	for p := range inFlight {
		time.Sleep(time.Until(p.due))
		if _, err := to.Write(p.data); err != nil {
			end()
		}
	}
}
