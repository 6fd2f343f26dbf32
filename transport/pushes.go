package transport

import (
	"maps"
	"slices"
	"sync"

	"github.com/tkcoord/tkcoord/fsm"
)

// A Mailbox collects the shares of one edge that change, until they are taken. It keeps only
// the newest one of each limit, for at most fsm.MaxConcurrencyReports limits, so a slow reader never holds
// up the log. The edge hears what is missing with its next answer. Safe for concurrent use.
type Mailbox struct {
	all    *mailboxes
	edge   string
	filled chan struct{}               // holds one signal
	newest map[[2]string]fsm.SharePush // by policy and key; guarded by all.mu
}

// mailboxes are those of the edges that watch this node.
type mailboxes struct {
	mu     sync.Mutex // guards the rest
	byEdge map[string][]*Mailbox
}

// OpenMailbox returns a mailbox for what entries change from now on. Call Close at the end.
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

// Filled returns a channel that gets a value when there is something to take.
func (b *Mailbox) Filled() <-chan struct{} { return b.filled }

// Take empties the mailbox.
func (b *Mailbox) Take() []fsm.SharePush {
	b.all.mu.Lock()
	defer b.all.mu.Unlock()
	defer clear(b.newest)
	return slices.Collect(maps.Values(b.newest))
}

// Close ends the collection.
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
