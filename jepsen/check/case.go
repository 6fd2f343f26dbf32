package check

import (
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
)

// A Case holds all records of a run, prepared for the checkers.
type Case struct {
	Meta
	History  history.History
	Replayed *ReplayedLog
	Faults   []Fault
	Lines    []LogLine

	ops []*history.Op // of all clients, by the time of their call
	// effectOf is what an exchange did: of one that is ok where its response says,
	// of one with an unknown outcome what is left over in the log. An exchange
	// that is not in it had no effect.
	effectOf map[*history.Op]*effect
	// lost are exchanges that were acknowledged and are not in the log, and
	// orphans are effects that no exchange accounts for.
	lost    []*history.Op
	orphans []*effect
	unseen  int // acknowledged in a part of the log that is missing
	public  publicCalls

	clusters []*Case   // the root and its regions; none in a run of one cluster
	blackBox *blackBox // nil unless the run has a Plan
}

// NewCase puts the evidence together: it replays the log and finds out what
// became of every operation.
func NewCase(m Meta, h history.History, l *raftlog.Log, f []Fault, lines []LogLine) *Case {
	x := &Case{Meta: m, History: h, Faults: f, Lines: lines, ops: h.Ops()}
	x.Replayed = Replay(l, m.Wall, x.ops...)
	x.resolve()
	return x
}

func requestOf(e *history.Exchange) RequestID {
	return RequestID{e.Edge, e.Incarnation, e.Seq}
}

// resolve finds the effect of every exchange and call.
func (x *Case) resolve() {
	x.effectOf, x.public = make(map[*history.Op]*effect), x.resolvePublic()
	taken := make(map[*effect]bool)
	unknown := make(map[RequestID][]*history.Op)
	for _, o := range x.ops {
		if o.Kind != history.KindExchange {
			continue
		}
		id := requestOf(o.Exchange)
		if o.Outcome == history.Info {
			unknown[id] = append(unknown[id], o)
		}
		if o.Outcome != history.OK {
			continue
		}
		switch e := effectOf(x.Replayed.Effects[id], o.Reply, taken); {
		case e != nil:
			x.effectOf[o] = e
			taken[e] = true
		case x.Replayed.missing(o.Reply.Index):
			x.unseen++
		default:
			x.lost = append(x.lost, o)
		}
	}
	for id, effects := range x.Replayed.Effects {
		waiting := unknown[id] // by the time of their call
		for _, e := range effects {
			if taken[e] {
				continue
			}
			if strings.HasPrefix(id.Edge, nodeEdge) {
				continue // nodes are edges, too, and keep no record
			}
			if len(waiting) == 0 || waiting[0].At > e.at.Add(x.Wall.MaxSkew()) {
				x.orphans = append(x.orphans, e)
				continue
			}
			x.effectOf[waiting[0]] = e
			waiting = waiting[1:]
		}
	}
	slices.SortFunc(x.orphans, func(a, b *effect) int { return int(int64(a.index) - int64(b.index)) })
}

// effectOf finds the effect that a reply belongs to. One entry may contain the same request twice;
// effectOf then prefers the effect whose responses match the reply.
func effectOf(all []*effect, r *history.Reply, taken map[*effect]bool) *effect {
	var found *effect
	for _, e := range all {
		if e.index != r.Index || taken[e] {
			continue
		}
		if sameResponses(e, r) {
			return e
		}
		if found == nil {
			found = e
		}
	}
	return found
}

func sameResponses(e *effect, r *history.Reply) bool {
	for i := range e.result.Leases {
		if i < len(r.Responses) && r.Responses[i].Problem == "" && r.Responses[i] != toLeaseResponse(&e.result.Leases[i]) {
			return false
		}
	}
	return true
}

// missing reports whether the replay does not know what happened at an index.
func (s *ReplayedLog) missing(index uint64) bool {
	if index > s.Log.Committed {
		return false // it must not be: what was acknowledged is committed
	}
	for _, g := range append(slices.Clip(s.Bridged), s.Missing...) {
		if g.From <= index && index <= g.To {
			return true
		}
	}
	return index > s.Last
}

// edgeOf returns the edge of each holder, also of those whose first exchange lies
// in a gap of the log.
func (x *Case) edgeOf() map[escrow.HolderID]string {
	of := make(map[escrow.HolderID]string)
	for _, o := range x.ops {
		if o.Kind == history.KindExchange && o.Outcome == history.OK {
			of[escrow.HolderID(o.Reply.Session)] = o.Exchange.Edge
		}
	}
	for h, edge := range x.Replayed.EdgeOf {
		of[h] = edge
	}
	return of
}
