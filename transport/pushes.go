package transport

import (
	"maps"
	"slices"
	"sync"

	"github.com/tkcoord/tkcoord/fsm"
)

// A Mailbox collects the recalls of one holder's credits and the changes to its concurrency shares,
// until Take is called. It keeps only the newest of each for a bounded number of budgets and limits,
// so a slow reader never blocks the application of log entries. The holder learns of a dropped change
// from the response to its next exchange. A Mailbox is safe for concurrent use.
type Mailbox struct {
	all    *mailboxes
	edge   string
	filled chan struct{} // signaled when something is delivered

	// all.mu guards the fields below. The maps are keyed by policy and key.

	shares        map[[2]string]fsm.SharePush
	recalls       map[[2]string]fsm.Recall
	recallsMissed bool
}

// Mail is the content of a Mailbox.
type Mail struct {
	Shares  []fsm.SharePush
	Recalls []fsm.Recall
	// RecallsMissed is true if Recalls may be incomplete, as it is in the first Mail of a Mailbox.
	RecallsMissed bool
}

// IsEmpty reports whether there is nothing to tell the holder.
func (m *Mail) IsEmpty() bool { return len(m.Shares)+len(m.Recalls) == 0 && !m.RecallsMissed }

// mailboxes holds the open mailboxes of the edges that watch this node.
type mailboxes struct {
	mu     sync.Mutex // guards byEdge and the contents of the mailboxes
	byEdge map[string][]*Mailbox
}

// OpenMailbox returns a mailbox that collects the mail for an edge or a region from now on. The
// caller must close it.
func (r *Replica) OpenMailbox(edge string) *Mailbox {
	all := &r.mailboxes
	b := &Mailbox{all: all, edge: edge, filled: make(chan struct{}, 1), recallsMissed: true}
	b.shares, b.recalls = make(map[[2]string]fsm.SharePush), make(map[[2]string]fsm.Recall)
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

// Take removes and returns the content of the mailbox.
func (b *Mailbox) Take() Mail {
	b.all.mu.Lock()
	defer b.all.mu.Unlock()
	mail := Mail{
		Shares: slices.Collect(maps.Values(b.shares)), Recalls: slices.Collect(maps.Values(b.recalls)), RecallsMissed: b.recallsMissed,
	}
	clear(b.shares)
	clear(b.recalls)
	b.recallsMissed = false
	return mail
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

func (all *mailboxes) deliver(pushes []fsm.SharePush, recalls []fsm.Recall) {
	all.mu.Lock()
	defer all.mu.Unlock()
	for _, p := range pushes {
		for _, b := range all.byEdge[p.Edge] {
			limit := [2]string{p.Policy, p.Key}
			if _, has := b.shares[limit]; has || len(b.shares) < fsm.MaxConcurrencyReports {
				b.shares[limit] = p
			}
			b.signal()
		}
	}
	for _, r := range recalls {
		for _, b := range all.byEdge[r.EdgeID] {
			budget := [2]string{r.Policy, r.Key}
			if _, has := b.recalls[budget]; has || len(b.recalls) < fsm.MaxLeaseRequests {
				b.recalls[budget] = r
			} else {
				b.recallsMissed = true
			}
			b.signal()
		}
	}
}

// noteMissedRecalls tells all holders that the replica has skipped entries, and with them any recalls.
func (all *mailboxes) noteMissedRecalls() {
	all.mu.Lock()
	defer all.mu.Unlock()
	for _, boxes := range all.byEdge {
		for _, b := range boxes {
			b.recallsMissed = true
			b.signal()
		}
	}
}

func (b *Mailbox) signal() {
	select {
	case b.filled <- struct{}{}:
	default:
	}
}
