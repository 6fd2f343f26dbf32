package edge

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
)

// A firstContact records whether any node has ever accepted an exchange of the edge. An edge that no
// node has accepted is more likely misconfigured than in an outage, and must say so.
type firstContact struct {
	// failure is the cause of the latest failed exchange. It is nil once an exchange has succeeded.
	failure atomic.Pointer[error]
	// settled is closed, by settle, when an exchange has succeeded or each address has had an attempt.
	settled chan struct{}
	settle  func()
	// attempts counts the exchanges up to the first successful one, and logged is true if Open has
	// logged that none had succeeded. Edge.mu guards both.
	attempts int
	logged   bool
}

func (c *firstContact) init() {
	c.settled = make(chan struct{})
	c.settle = sync.OnceFunc(func() { close(c.settled) })
	c.fail(fmt.Errorf("%w: no response so far", ErrUnavailable))
}

func (c *firstContact) fail(cause error) {
	err := fmt.Errorf("no node has accepted this edge yet: %w", cause)
	c.failure.Store(&err)
}

// err returns why no node has accepted the edge yet, or nil if one has.
func (c *firstContact) err() error {
	if err := c.failure.Load(); err != nil {
		return *err
	}
	return nil
}

// recordContact records the result of an exchange. Until one has succeeded, it makes the exchange loop
// retry even if no request needs the cluster. e.mu must be held.
func (e *Edge) recordContact(err error) {
	c := &e.contact
	if c.err() == nil {
		return
	}
	c.attempts++
	if err == nil {
		c.failure.Store(nil)
		if c.logged {
			e.log.Info("a node has accepted this edge", "attempts", c.attempts)
		}
	} else {
		cause, _ := classifyError(err)
		c.fail(cause)
		e.forceExchange = !e.closing
	}
	if err == nil || c.attempts >= len(e.cfg.Addresses) {
		c.settle()
	}
}

// awaitContact waits until a node has accepted the edge or each address has failed, but not beyond the
// end of ctx or Config.AttemptTimeout. It logs a warning if no node has accepted the edge.
func (e *Edge) awaitContact(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, e.cfg.AttemptTimeout)
	defer cancel()
	select {
	case <-e.contact.settled:
	case <-ctx.Done():
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	// A node and an edge process open their edges without waiting, and report problems themselves.
	isEmbedded := e.cfg.exchange != nil || e.cfg.onNotice != nil
	if err := e.contact.err(); err != nil && !isEmbedded {
		e.contact.logged = true
		advice := "check its addresses, certificates and role"
		if errors.Is(err, ErrExhausted) {
			advice = "the cluster has no room for another session of this caller"
		}
		e.log.Warn("the edge has not reached the cluster and keeps trying: "+advice, "addresses", e.cfg.Addresses, "err", err)
	}
}
