package transport

import (
	"bytes"

	"github.com/tkcoord/tkcoord/fsm"
)

// What planted bugs do, see package bug. Nothing here is reached in an ordinary
// build.

// predictOutcome returns what an entry does if it is the next one that is committed.
func (n *Node) predictOutcome(entry []byte) (fsm.Outcome, error) {
	var state bytes.Buffer
	if _, err := n.replica.Freeze().WriteTo(&state); err != nil {
		return fsm.Outcome{}, err
	}
	m, err := fsm.Restore(&state)
	if err != nil {
		return fsm.Outcome{}, err
	}
	return m.Apply(n.raft.LastIndex()+1, entry, true)
}

// ackEarly answers the calls of an entry that is yet to be proposed, and returns
// calls that nobody waits for in their place.
func (p *Proposer) ackEarly(entry []byte, calls []*call) []*call {
	out, err := p.predictOutcome(entry)
	if err != nil {
		return calls
	}
	nobody := &proposal{calls: make([]call, len(calls)), done: make(chan struct{})}
	unreachable := make([]*call, len(calls))
	for i, c := range calls {
		c.complete(Reply{Applied: Applied{Result: out.Results[i], Index: out.Index, Now: out.Now}})
		unreachable[i] = &nobody.calls[i]
		unreachable[i].proposal = nobody
	}
	return unreachable
}
