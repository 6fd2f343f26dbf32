package sim

import (
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
)

// A proposer has the rules of transport.Proposer: commands collect while an entry
// is in flight, the batch is closed, and then its stamp is read.
type proposer struct {
	id          uint64 // in every entry; a new one for each process
	leads       bool   // its barrier was applied
	queue       []*call
	uncommitted []*entry
	parked      []*parkedCall  // in order of arrival
	stamps      clock.Millis   // newest under this leadership
	late        []clock.Millis // what the latest rounds found, as long as all found the clock late
	early       clock.Millis   // read when the last batch was closed; see Rules
	spoke       time.Duration
	batch       fsm.Batch
}

// A call is one command that waits for its result.
type call struct {
	command []byte
	reply   func(*node, outcome)

	stepTo clock.Millis // of a step of the clock

	// Of an exchange:
	edge    *edge
	request *tkcoordv1.ExchangeRequest
	budgets []int

	// Of a strict check:
	check     *strictCheck
	parkUntil time.Duration
}

// An outcome is the result of a call: not proposed, unknown, or applied.
type outcome struct {
	refused, unknown bool
	fsm.Result
	index   uint64
	now     clock.Millis
	made    time.Duration // when the entry's stamp was read
	cluster wire.Cluster
}

// maxQueue bounds the commands that wait.
const maxQueue = 16_384

// startLeading begins a leader's work: the clock goes on from the newest applied entry.
func (n *node) startLeading() {
	w := n.w
	n.source.BecomeLeader()
	n.leads, n.stamps, n.spoke = true, 0, w.now
	n.responded, n.late = [replicas]bool{}, nil
	n.early = n.clock()
	w.res.Leaders++
	w.troubledAt = w.now
	w.record("lead", n.id, int64(n.term), int64(n.early), int64(n.wallClock()))
	n.bootstrap()
	n.tickWhenIdle(n.term)
	n.steerClock(n.term)
	n.watchDigests(n.term)
	n.proposePending()
}

// bootstrap gives a new cluster its first entry. The time is that of the middle one of its
// founders' clocks, which may have been any.
func (n *node) bootstrap() {
	if n.machine.ClusterID() == "" {
		n.propose(&call{
			command: fsm.Encode(fsm.Bootstrap{ClusterID: "sim", Settings: n.w.cfg.Settings, At: n.wallClock(), Policies: n.w.cfg.policies}),
		})
	}
}

// stopLeading ends it. What was not proposed is refused; what is in flight may still
// be committed by the next leader.
func (n *node) stopLeading() {
	n.source.BecomeFollower()
	queue, uncommitted := n.queue, n.uncommitted
	n.leads, n.queue, n.uncommitted = false, nil, nil
	for _, c := range queue {
		c.complete(n, outcome{refused: true})
	}
	for _, e := range uncommitted {
		for _, c := range e.calls {
			c.complete(n, outcome{unknown: true})
		}
	}
}

func (c *call) complete(n *node, o outcome) {
	if c.reply != nil {
		c.reply(n, o)
	}
}

// propose takes a command or refuses it.
func (n *node) propose(c *call) {
	if !n.leads || len(n.queue) >= maxQueue {
		c.complete(n, outcome{refused: true})
		return
	}
	n.queue = append(n.queue, c)
	n.proposePending()
}

// proposePending proposes the waiting calls, as long as more entries may be in flight.
func (n *node) proposePending() {
	for n.leads && len(n.queue) > 0 && len(n.uncommitted) < n.w.cfg.inFlight {
		n.finishBatch(min(len(n.queue), n.w.cfg.maxBatch))
	}
}

// finishBatch closes a batch of the first calls and then reads the stamp.
func (n *node) finishBatch(count int) {
	w := n.w
	e := &entry{term: n.term, calls: slices.Clone(n.queue[:count]), by: n.proposer.id}
	n.queue = n.queue[count:]
	n.batch.Reset()
	for _, c := range e.calls {
		n.batch.AddEncoded(c.command)
	}
	e.made = w.now
	e.stamp = n.clock()
	if w.opt.Disabled.StampBeforeFinish {
		n.early, e.stamp = e.stamp, n.early
	}
	n.stamps = max(n.stamps, e.stamp)
	e.stamp = n.stamps
	w.oracle.newestClock = max(w.oracle.newestClock, e.stamp)
	e.data = n.batch.Finish(e.stamp, n.proposer.id)
	n.spoke = w.now
	n.uncommitted = append(n.uncommitted, e)
	n.append(e)
}

// clock reads what the next stamp would be.
func (n *node) clock() clock.Millis {
	if n.w.opt.Disabled.WallClockLeader {
		return n.wallClock()
	}
	return min(n.source.At(n.w.reading(&n.mono)), clock.MaxInstant)
}

// completeCalls completes the calls of an entry that this node proposed.
func (n *node) completeCalls(e *entry, out fsm.Outcome) {
	i := slices.Index(n.uncommitted, e)
	if i < 0 {
		return // its leadership ended, which completed the calls
	}
	n.uncommitted = slices.Delete(n.uncommitted, i, i+1)
	for i, c := range e.calls {
		o := outcome{Result: out.Results[i], index: out.Index, now: out.Now, made: e.made, cluster: n.cluster()}
		if o.Wait != nil && n.w.now < c.parkUntil {
			n.park(c, o)
			continue
		}
		o.Decisions = slices.Clone(o.Decisions)
		c.complete(n, o)
	}
}

// tickWhenIdle proposes an empty entry when the log was silent for a tick: the
// clock of the state machine only moves with entries.
func (n *node) tickWhenIdle(term uint64) {
	if !n.leads || n.term != term {
		return
	}
	if n.w.now-n.spoke >= n.w.cfg.tick && len(n.uncommitted) < n.w.cfg.inFlight {
		n.finishBatch(0)
	}
	n.after(max(n.spoke+n.w.cfg.tick-n.w.now, time.Millisecond*5), func() { n.tickWhenIdle(term) })
}

// watchDigests makes all replicas compute digests of their states now and then.
func (n *node) watchDigests(term uint64) {
	n.after(n.w.cfg.digestGap, func() {
		if n.leads && n.term == term {
			n.propose(&call{command: fsm.Encode(fsm.Digest{})})
			n.watchDigests(term)
		}
	})
}
