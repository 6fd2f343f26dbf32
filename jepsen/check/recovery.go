package check

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
	"github.com/tkcoord/tkcoord/policy"
)

// A Recovery is a point at which a lost cluster restarts from an older state. Whatever the lost
// cluster acknowledged after that state is forgotten, and none of its credits may still be
// spendable when the new cluster begins to grant; see docs/proofs/recovery.md.
type Recovery struct {
	Index      uint64       // of the snapshot with which the new generation begins
	Generation uint64       //
	Clock      clock.Millis // where its clock begins
	At         history.Time // when that was
	Backup     bool         // it was made of a backup, and not of what a node had
	// ClockSetBack says that the clock was set back. A window that the lost cluster had opened may then
	// be opened again, and counts as another one.
	ClockSetBack bool
	// HoldUntil is the end of each policy's recovery hold, on the cluster clock.
	HoldUntil map[string]clock.Millis
	// refillsAt is when the keys of strategies without fixed windows begin to refill, on the cluster clock.
	refillsAt clock.Millis
}

// recoveriesBefore returns how many recoveries were before an entry.
func (s *ReplayedLog) recoveriesBefore(index uint64) (n int) {
	for n < len(s.Recoveries) && s.Recoveries[n].Index <= index {
		n++
	}
	return n
}

// clockSetBack reports whether a recovery set the clock back between two entries.
func (s *ReplayedLog) clockSetBack(a, b uint64) bool {
	return slices.ContainsFunc(s.Recoveries, func(r Recovery) bool { return r.ClockSetBack && a < r.Index && r.Index <= b })
}

// recover goes on from the state with which a new generation begins, if that is what comes
// next in the log. It has to be the older state, recovered, and nothing else.
func (n *replayer) recover(gap raftlog.Gap) bool {
	n.compareSnapshots(gap.From)
	if n.Last == 0 || len(n.snapshots) == 0 || n.snapshots[0].Index > gap.To {
		return false
	}
	s := n.snapshots[0]
	m, err := s.Restore()
	if err != nil || m.Generation() <= n.machine.Generation() || m.Recovery().Reopened {
		return false // jump says what is wrong, or knows less of it
	}
	r := Recovery{
		Index:        s.Index,
		Generation:   m.Generation(),
		Clock:        m.Now(),
		At:           n.wall.At(int64(m.Now()) * clock.NanosPerMilli),
		Backup:       n.backup != nil,
		ClockSetBack: m.Now() < n.now,
	}
	from := n.machine
	if r.Backup {
		from = n.backup
	}
	records := keyRecordsOf(from)
	if err := recoverMachine(from, m, n.Last); err != nil || from.Index() != s.Index {
		return false // it is a later state
	}
	if got, want := m.Freeze().Digest(), from.Freeze().Digest(); got != want {
		n.replica.add(Problem{At: r.At, Index: r.Index}, "generation %d begins with a state with digest %.16s, "+
			"the state that it was made of has %.16s once it is recovered", r.Generation, got, want)
	}
	n.oracle.recover(m, n.now, &r)
	n.oracle.keys.recover(records, m, Problem{At: r.At, Index: r.Index})
	n.SkippedIndexes += s.Index - gap.From + 1
	n.machine, n.now, n.backup, n.Last = m, m.Now(), nil, s.Index
	n.Recoveries = append(n.Recoveries, r)
	n.replayPeeks(s.Index)
	return true
}

// spansRecovery reports whether an effect is that of a call with an idempotency key which was
// repeated over a recovery: the new cluster does not know the key, and counts the call again.
func (x *Case) spansRecovery(calls []*history.Op, e *publicEffect, latest history.Time, p publicCalls) bool {
	life := x.Replayed.recoveriesBefore(e.index)
	return slices.ContainsFunc(calls, func(o *history.Op) bool {
		last := p.effectOf[o]
		if o.At > latest || last == nil || x.Replayed.recoveriesBefore(last.index) <= life || p.forgotten[o][life] {
			return false
		}
		if p.forgotten[o] == nil {
			p.forgotten[o] = make(map[int]bool)
		}
		p.forgotten[o][life] = true
		return true
	})
}

// recoverMachine recovers a machine as the other one was. last is the last entry of the lost cluster.
func recoverMachine(m, as *fsm.Machine, last uint64) error {
	c := fsm.Recover{Generation: as.Generation(), To: as.Now()}
	as.Audits(0, func(a *fsm.AuditRecord) bool {
		c.AuditNote = a.AuditNote // the last one
		return true
	})
	index, entry := m.RecoveryEntry(c)
	out, err := m.Apply(max(index, last+1), entry, true)
	if err != nil {
		return err
	}
	return out.Results[0].Err
}

// A lostWindow had credits out when its cluster was lost. Nobody spends them once the clock
// of the new one is at until.
type lostWindow struct {
	*Window
	until clock.Millis
}

// recover starts over with the policies of an older state. before is what the clock of the
// lost cluster showed.
func (b *oracle) recover(m *fsm.Machine, before clock.Millis, r *Recovery) {
	lost, was := b.open, b.policy
	b.open, b.limits, b.policy = make(map[history.Budget]*Window), make(map[string]escrow.Credits), make(map[string]policy.Policy)
	b.before, b.recoveries = make(map[history.Budget]*Window), b.recoveries+1
	b.slots, b.hasGap = &slotOracle{
		held:   make(map[string]*heldSlot),
		fence:  b.slots.fence,
		taken:  b.slots.taken,
		ended:  b.slots.ended,
		oldest: b.slots.oldest,
	}, false
	_, policies := m.Policies()
	for i := range policies {
		b.limits[policies[i].Name], b.policy[policies[i].Name] = policies[i].Limit, policies[i].Policy
	}
	b.recordHolds(m)
	if r.ClockSetBack {
		clear(b.tenantUsage)
	}
	clear(b.recalls.sessions)
	clear(b.tickets.live)
	clear(b.openTerms) // They never end in this log. The central limiter judges what is spent from them.
	b.gapUntil, b.refillsAt = 0, r.Clock+b.pendingLeaseTTL()+clock.Resolution
	r.refillsAt = b.refillsAt
	r.HoldUntil = b.reopens
	for _, p := range b.policy {
		if least := b.holdUntil(&p, r.Clock); b.reopens[p.Name] < least && !m.Inherits(p.Name) {
			b.conserve.add(Problem{At: r.At, Index: r.Index, Budget: p.Name},
				"%s serves again at %d after the recovery at %d, and may not before %d", p.Name, b.reopens[p.Name], r.Clock, least)
		}
	}
	for budget, w := range lost {
		b.closed = append(b.closed, w)
		left := w.End - before
		if !w.draining {
			left = min(left, w.maxLeaseTTL)
		}
		// A window that was revoked has leases of an earlier period, as far as the older state knows.
		if p, known := b.policy[budget.Policy]; known && !r.Backup && w.draining && w.spendable() && p.Serves(policy.Lease) &&
			b.reopens[p.Name] < r.Clock+left {
			b.conserve.add(Problem{At: r.At, Index: r.Index, Budget: budget.String()},
				"%s serves again at %d after the recovery at %d, while a window that was revoked lasts for %d ms more",
				p.Name, b.reopens[p.Name], r.Clock, left)
		}
		if w.leased() > 0 {
			b.lost = append(b.lost, lostWindow{w, r.Clock + left + clock.Resolution})
		}
		if !r.ClockSetBack && !w.draining && was[budget.Policy].Cadence == b.policy[budget.Policy].Cadence {
			b.before[budget] = w
		}
	}
	b.soonest = 0
}

// holdUntil is the rule of docs/proofs/recovery.md: until when a policy gives nothing out after a
// recovery at an instant.
func (b *oracle) holdUntil(p *policy.Policy, at clock.Millis) clock.Millis {
	until := at
	if p.HasFixedWindows() {
		until = p.Cadence.At(at).End
	}
	// Another policy of a pool may have been leased. See oracle.refillsAt for the strategies that refill.
	if p.Serves(policy.Lease) && !refills(*p) || p.Counter != "" {
		longest := p.Cadence.MaxLeaseTTL(b.maxLeaseTTL)
		if p.Cadence.Kind == escrow.Fixed {
			longest = min(longest, p.Cadence.Period)
		}
		until = max(until, at+longest+clock.Resolution)
	}
	if p.Kind == policy.Concurrency {
		longest := fsm.SlotTTL
		if p.Serves(policy.Acquire) {
			longest = fsm.MaxTicketTTL
		}
		until = max(until, at+longest+clock.Resolution)
	}
	return until
}

// isOnHold reports whether a budget gives nothing out at an instant, since the cluster was
// recovered.
func (b *oracle) isOnHold(budget history.Budget, now clock.Millis) bool {
	return b.open[budget] == nil && now < b.reopens[budget.Policy]
}

// expireLostWindows ends the windows of the lost cluster of which nobody can spend any more.
func (b *oracle) expireLostWindows(now clock.Millis, index uint64, at history.Time) {
	kept := b.lost[:0]
	for _, l := range b.lost {
		if l.until <= now {
			l.EndedAt, l.Ended = index, at
			continue
		}
		b.soonest = min(b.soonest, l.until)
		kept = append(kept, l)
	}
	b.lost = kept
}

// linkLostWindow notes which window of the lost cluster a new one goes on with, if it does: then both
// together have one limit.
func (b *oracle) linkLostWindow(w *Window) {
	if old := b.before[w.Budget]; old != nil && w.Start < old.End {
		w.Continues = old
	}
}
