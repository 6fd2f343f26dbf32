package transport

import (
	"maps"
	"slices"
	"sync"

	"github.com/tkcoord/tkcoord/fsm"
)

// A Mailbox collects the changes to one edge's concurrency shares until Take is called. It keeps
// only the newest change for each concurrency limit, for a bounded number of limits, so a slow
// reader never blocks the application of log entries. The edge learns of a dropped change from the
// response to its next exchange. A Mailbox is safe for concurrent use.
type Mailbox struct {
	all    *mailboxes
	edge   string
	filled chan struct{}               // signaled when a change is delivered
	newest map[[2]string]fsm.SharePush // by policy and key; guarded by all.mu
}

// mailboxes holds the open mailboxes of the edges that watch this node.
type mailboxes struct {
	mu     sync.Mutex // guards byEdge and the contents of the mailboxes
	byEdge map[string][]*Mailbox
}

// OpenMailbox returns a mailbox that collects the changes to an edge's shares from now on. The
// caller must close it.
func (r *Replica) OpenMailbox(edge string) *Mailbox {
	all := &r.mailboxes
	b := &Mailbox{all: all, edge: edge, filled: make(chan struct{}, 1), newest: make(map[[2]string]fsm.SharePush)}
	all.mu.Lock()
	defer all.mu.Unlock()
	if all.byEdge == nil {
		all.byEdge = make(map[string][]*Mailbox)
	}
	all.byEdge[edge] = append(all.byEdge[edge], b)
	return b
}

// Filled returns a channel that receives a value when the mailbox has changes to take.
func (b *Mailbox) Filled() <-chan struct{} { return b.filled }

// Take removes and returns the changes in the mailbox.
func (b *Mailbox) Take() []fsm.SharePush {
	b.all.mu.Lock()
	defer b.all.mu.Unlock()
	defer clear(b.newest)
	return slices.Collect(maps.Values(b.newest))
}

// Close stops the delivery of changes to the mailbox.
func (b *Mailbox) Close() {
	b.all.mu.Lock()
	defer b.all.mu.Unlock()
	others := slices.DeleteFunc(b.all.byEdge[b.edge], func(x *Mailbox) bool { return x == b })
	b.all.byEdge[b.edge] = others
	if len(others) == 0 {
		delete(b.all.byEdge, b.edge)
	}
}

func (all *mailboxes) deliver(pushes []fsm.SharePush) {
	all.mu.Lock()
	defer all.mu.Unlock()
	for _, p := range pushes {
		for _, b := range all.byEdge[p.Edge] {
			limit := [2]string{p.Policy, p.Key}
			if _, has := b.newest[limit]; has || len(b.newest) < fsm.MaxConcurrencyReports {
				b.newest[limit] = p
			}
			select {
			case b.filled <- struct{}{}:
			default:
			}
		}
	}
}
