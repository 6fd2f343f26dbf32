package check

import (
	"slices"
	"strconv"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// applyPublic enters a command of the public contract.
func (b *oracle) applyPublic(e *publicEffect, at Problem) {
	switch c := e.cmd.(type) {
	case *loggedCheck:
		p, known := b.policy[c.Policy]
		switch {
		case known && p.Kind == policy.FairShare:
			b.applyTenantCheck(&p, c, e, at)
			return
		case !known || !p.HasFixedWindows():
			b.checkRefillHold(&p, e, at)
			return // porcupine checks it
		}
		e.windows = make([]*Window, len(c.Keys))
		if wait := e.result.Wait; wait != nil { // The command charged none of its keys.
			var cost escrow.Credits // A key may be listed several times.
			for _, key := range c.Keys {
				if key == wait.Key {
					cost += escrow.Credits(c.Cost)
				}
			}
			b.applyWait(&p, cost, e, at)
			return
		}
		for i, key := range c.Keys {
			if !e.result.Decisions[i].Overflow {
				e.windows[i] = b.applyStrictCheck(&p, key, escrow.Credits(c.Cost), &e.result.Decisions[i], e, at)
			}
		}
	case *fsm.FleetLease:
		if p, known := b.policy[c.Policy]; known {
			e.windows = []*Window{b.applyFleetLease(&p, c, e.result.FleetGrant, e, at)}
		}
	case *loggedDebit:
		if p, known := b.policy[c.Policy]; known {
			b.applyDebit(&p, c, e, at)
		}
	case *fsm.Admit:
		switch p, known := b.policy[c.Policy]; {
		case !known || b.hasGap:
		case e.now < b.reopens[c.Policy]:
			if e.result.Admission.Allowed {
				b.held.add(at, "a slot of %s is given before the policy serves again after a recovery, at %d",
					c.Policy, b.reopens[c.Policy])
			}
		case b.sharers.shared[c.Policy] && !e.result.Admission.Allowed: // edges may have what slots have not
		default:
			b.slots.admit(&p, e.result.Admission, e.now, at, &b.held)
		}
	case *fsm.Release:
		b.slots.drop(c.LeaseID)
	case *fsm.Heartbeat:
		if !b.hasGap {
			b.slots.heartbeat(e.result.Beat, e.now, at, &b.held)
		}
	}
}

// windowTo returns the window of a budget that ends at end, which it may open.
func (b *oracle) windowTo(budget history.Budget, p *policy.Policy, end clock.Millis, e *publicEffect, at Problem) *Window {
	w := b.open[budget]
	if w != nil && w.End == end {
		return w
	}
	if w != nil { // otherwise end would have closed it
		b.clock.add(at, "a check at %d is about a window to %d, before the one of [%d, %d) has ended", e.now, end, w.Start, w.End)
		b.closed = append(b.closed, w)
	}
	is := p.Cadence.At(e.now)
	if end <= e.now || end > is.End {
		b.clock.add(at, "a check at %d is about a window to %d, by the policy it ends at %d", e.now, end, is.End)
	}
	// A decision does not say when its window began. After a revoked window that is later than the
	// cadence says, and the two windows must not get the same ID.
	if last := b.latest[budget]; last != nil && last.Start >= is.Start && last.WindowID == (WindowID{budget, last.Start, b.recoveries}) {
		is.Start = max(last.Start+1, min(last.End, e.now))
	}
	w = &Window{
		WindowID: WindowID{budget, is.Start, b.recoveries}, End: end, Peak: b.limitOf(budget), OpenedAt: e.index, Opened: e.at,
		Ended: history.Never, Holders: make(map[escrow.HolderID]escrow.Allotment), guessed: true,
	}
	b.addWindow(w)
	return w
}

// applyStrictCheck enters a check or a debit that a ledger decided and returns its window, nil if it was
// denied. A debit needs only one credit, and may cross the limit with the rest of its cost.
func (b *oracle) applyStrictCheck(
	p *policy.Policy, key string, cost escrow.Credits, d *strategy.Decision, e *publicEffect, at Problem,
) *Window {
	budget, count := history.Budget{Policy: p.Name, Key: key}, countOf(p, key)
	at.Budget = count.String()
	request, need, wrong := "check", cost, &b.conserve
	if p.Overdraft {
		request, need, wrong = "debit", 1, &b.debited
	}
	if b.isOnHold(count, e.now) {
		if d.Allowed {
			wrong.add(at, "a %s of %d is allowed before the policy serves again after a recovery, at %d", request, cost, b.reopens[p.Name])
		}
		return nil
	}
	if blocked := b.isBlocked(budget, e.now); blocked || d.Reason == strategy.ReasonBlocked {
		if !blocked || d.Allowed || d.Reason != strategy.ReasonBlocked {
			b.keys.wrong.add(at, "a %s is answered %+v, and the key is blocked: %t", request, *d, blocked)
		}
		return nil
	}
	s, limit := b.shortfallOf(p, key, need, e.now), b.limitOf(budget)
	// A top-up can make room for a cost above the limit.
	tooLarge := need > limit && s.missing > s.unspent
	if d.Allowed && s.missing > 0 || !d.Allowed && s.missing+s.withheld <= 0 {
		wrong.add(at, "a %s of %d is answered %+v, while %d of %d are left", request, cost, *d, need-s.missing, limit)
	}
	var w *Window
	remaining := need - s.missing + s.unspent // Credits of Fleet clients never come back, so they are not included below.
	if open := b.open[count]; open != nil {
		remaining -= open.Given
	}
	switch {
	case d.Allowed:
		w = b.windowTo(count, p, clock.Millis(d.ResetAt), e, at)
		w.Taken += cost
		w.Debt += max(0, cost-need+min(0, s.missing))
		w.Peak = max(w.Peak, limit+w.adjustments())
		remaining -= cost
	case (d.Reason == strategy.ReasonTooLarge) != tooLarge:
		b.refused.add(at, "a cost of %d under the limit %d is denied with the reason %v", cost, limit, d.Reason)
	case !tooLarge && !b.hasHiddenUsage(count, e.now):
		b.checkReason(s, d.Reason, e.result.Wait != nil, at)
	}
	if got := escrow.Credits(d.Remaining); d.Limit != int64(limit) || got > max(0, remaining) || got < remaining-s.withheld ||
		(d.RetryAfter > 0) != (!d.Allowed && !tooLarge) {
		wrong.add(at, "a %s of %d is answered %+v; %d of %d are not known to be used", request, cost, *d, remaining, limit)
	}
	return w
}

// shortfallOf describes the ledger of a key before a request that needs the given number of credits.
func (b *oracle) shortfallOf(p *policy.Policy, key string, need escrow.Credits, now clock.Millis) shortfall {
	s := shortfall{missing: need - b.limitOf(history.Budget{Policy: p.Name, Key: key}), withheld: b.withheld(countOf(p, key), now)}
	if w := b.open[countOf(p, key)]; w != nil {
		s.missing += w.Outstanding() - w.adjustments()
		s.unspent, s.stuck = b.unspent(w, now)
	}
	return s
}

// applyWait enters a check or a debit that waits for a recall, because it needs the given number of credits.
func (b *oracle) applyWait(p *policy.Policy, need escrow.Credits, e *publicEffect, at Problem) {
	wait := e.result.Wait
	count := countOf(p, wait.Key)
	at.Budget = count.String()
	switch s := b.shortfallOf(p, wait.Key, need, e.now); {
	case b.homes.active[count] != 0: // The request waits for the return of its key.
	case s.missing+s.withheld <= 0 || s.unspent == 0:
		b.refused.add(at, "a request for %d waits, while %d of %d are unleased and %d may be unspent",
			need, need-s.missing, p.Limit, s.unspent)
	case wait.Deadline > e.now+escrow.RecallTimeout:
		b.refused.add(at, "a request at %d waits until %d", e.now, wait.Deadline)
	default:
		b.recalls.waiting = append(b.recalls.waiting, b.open[count])
	}
}

// applyDebit enters a debit, and checks its decision.
func (b *oracle) applyDebit(p *policy.Policy, c *loggedDebit, e *publicEffect, at Problem) {
	d := &e.result.Decisions[0]
	b.applyStrictCheck(p, c.Key, escrow.Credits(c.Tokens), d, e, at)
	if e.result.Wait != nil {
		b.applyWait(p, 1, e, at)
	}
	w := b.open[countOf(p, c.Key)]
	if w == nil || d.Allowed || d.Reason == strategy.ReasonBlocked {
		return
	}
	if left := int64(w.End - e.now); d.ResetAt != int64(w.End) || d.RetryAfter > left ||
		d.Reason == strategy.ReasonLimit && d.RetryAfter != left {
		at.Budget = w.Budget.String()
		b.debited.add(at, "a debit at %d is answered %+v, and its window ends at %d", e.now, *d, w.End)
	}
}

// applyFleetLease enters a Fleet lease and returns its window.
func (b *oracle) applyFleetLease(p *policy.Policy, c *fsm.FleetLease, r *fsm.FleetGrant, e *publicEffect, at Problem) *Window {
	budget := history.Budget{Policy: p.Name, Key: c.Key}
	at.Budget = budget.String()
	if b.isOnHold(budget, e.now) {
		if r.Granted > 0 {
			b.conserve.add(at, "%d are reserved before the policy serves again after a recovery, at %d", r.Granted, b.reopens[p.Name])
		}
		return nil
	}
	var out escrow.Credits
	if w := b.open[budget]; w != nil {
		out = w.Outstanding()
	}
	left := max(0, b.capacityOf(budget, e.now)-out)
	if b.hasHiddenUsage(budget, e.now) {
		left = min(left, r.Granted+r.Left)
	}
	if b.homes.active[budget] != 0 && r.Granted == 0 { // A delegated key is never leased.
		return nil
	}
	if want := min(escrow.Credits(c.Wants), left); r.Granted != want || r.Left != left-want || r.Limit != b.limitOf(budget) {
		b.conserve.add(at, "a reservation of %d is answered %+v, while %d of %d are left", c.Wants, *r, left, b.limitOf(budget))
	}
	if r.Granted == 0 {
		return nil
	}
	w := b.windowTo(budget, p, r.Window.End, e, at)
	if w.guessed {
		w.Start, w.guessed = r.Window.Start, false
	}
	w.Given += r.Granted
	w.Peak = max(w.Peak, b.adjustedLimitOf(budget))
	return w
}

// A slotOracle tracks the slots that are held.
type slotOracle struct {
	held  map[string]*heldSlot // by lease id
	fence uint64               // newest
	taken int
	ended int // reclaimed
	// oldest is the longest time after which a slot that was not kept was still seen
	// to be held.
	oldest time.Duration
}

type heldSlot struct {
	policy string
	end    clock.Millis
	kept   history.Time // when it was given, or kept
}

// freeWithin is how long after its last keep a slot may be held, by the records'
// clock: its time to live, and what the cluster clock may be behind. Steps of that
// clock are taken out, and when nothing was appended, since nobody led.
const freeWithin = time.Duration(fsm.SlotTTL)*time.Millisecond + time.Second

// longIdle is how long a cluster with a leader appends nothing, at most: a few ticks.
const longIdle = 500 * time.Millisecond

func newSlotOracle() *slotOracle { return &slotOracle{held: make(map[string]*heldSlot)} }

// expire reclaims what has ended.
func (b *slotOracle) expire(now clock.Millis) {
	for id, s := range b.held {
		if s.end <= now {
			delete(b.held, id)
			b.ended++
		}
	}
}

// shift keeps slots for what they had left, after a step of the clock.
func (b *slotOracle) shift(by clock.Millis) {
	for _, s := range b.held {
		s.end += by
		s.kept = s.kept.Add(time.Duration(by) * time.Millisecond)
	}
}

// idle takes into account a period during which no entry was appended.
func (b *slotOracle) idle(d time.Duration) {
	if d < longIdle {
		return
	}
	for _, s := range b.held {
		s.kept = s.kept.Add(d)
	}
}

func (b *slotOracle) drop(id string) { delete(b.held, id) }

// inUse counts the slots of a policy.
func (b *slotOracle) inUse(policy string) (n int64) {
	for _, s := range b.held {
		if s.policy == policy {
			n++
		}
	}
	return n
}

// concurrencyLimitOf returns how many slots a policy had when it gave a response: what it is
// made to have, or what a response that no rate has a part in says.
func concurrencyLimitOf(p *policy.Policy, a *fsm.Admission) (n int64, known bool) {
	if p.Concurrency.MinLimit == p.Concurrency.MaxLimit {
		return int64(p.Concurrency.MaxLimit), true
	}
	return a.Limit, p.Strategy == ""
}

func (b *slotOracle) admit(p *policy.Policy, a *fsm.Admission, now clock.Millis, at Problem, bad *problems) {
	n := b.inUse(p.Name)
	maxSlots, known := concurrencyLimitOf(p, a)
	at.Budget = p.Name
	if known && (maxSlots < int64(p.Concurrency.MinLimit) || maxSlots > int64(p.Concurrency.MaxLimit)) {
		bad.add(at, "the limit is %d, it is to be from %d to %d", maxSlots, p.Concurrency.MinLimit, p.Concurrency.MaxLimit)
	}
	if !a.Allowed {
		if known && a.Axis == fsm.AxisConcurrency && n < maxSlots {
			bad.add(at, "a slot is denied at %d, while %d of %d are held", now, n, maxSlots)
		}
		b.checkExpiry(p.Name, at, bad)
		return
	}
	if known && n >= maxSlots {
		bad.add(at, "a slot is given at %d, while %d of %d are held", now, n, maxSlots)
	}
	digits, ok := fenceOf(a.LeaseID)
	fence, err := strconv.ParseUint(digits, 16, 64)
	if !ok || err != nil || fence != a.Fence || fence <= b.fence {
		bad.add(at, "slot %s has fence %x after one with fence %x", a.LeaseID, a.Fence, b.fence)
	}
	if a.ExpiresAt != now+fsm.SlotTTL {
		bad.add(at, "slot %s, given at %d, ends at %d", a.LeaseID, now, a.ExpiresAt)
	}
	b.fence = max(b.fence, fence)
	b.taken++
	b.held[a.LeaseID] = &heldSlot{p.Name, now + fsm.SlotTTL, at.At}
}

// checkExpiry checks that the slots which keep a request out are not held for too long.
func (b *slotOracle) checkExpiry(policy string, at Problem, bad *problems) {
	for id, s := range b.held {
		if s.policy != policy {
			continue
		}
		old := at.At.Sub(s.kept)
		b.oldest = max(b.oldest, old)
		if old > freeWithin {
			bad.add(at, "slot %s was kept %v ago and is not free", id, old)
		}
	}
}

func (b *slotOracle) heartbeat(r *fsm.HeartbeatResult, now clock.Millis, at Problem, bad *problems) {
	for _, id := range r.Live {
		s := b.held[id]
		if s == nil {
			bad.add(at, "slot %s is told to live at %d, it was given back or had ended", id, now)
			continue
		}
		s.end, s.kept = now+fsm.SlotTTL, at.At
	}
	for _, id := range r.Reclaimed {
		if s := b.held[id]; s != nil {
			bad.add(at, "slot %s is told to be reclaimed at %d, it ends at %d", id, now, s.end)
		}
	}
}

// publicSlots checks slots, both with the oracle and against the records of their holders.
func publicSlots(x *Case, p *problems) {
	p.take(x.Replayed.oracle.held)
	x.checkNoSlotRevived(p)
	held := make(map[string][]*history.SlotHold)
	left := 0
	for _, c := range x.History {
		for i := range c.Held {
			h := &c.Held[i]
			held[h.Policy] = append(held[h.Policy], h)
			if h.Abandoned {
				left++
			}
		}
	}
	for _, name := range sortedKeys(held) {
		most, at := maxOverlap(held[name])
		maxSlots := x.Replayed.Policies[name].Concurrency.MaxLimit
		if most > maxSlots {
			p.add(Problem{At: at, Budget: name}, "%d slots of %s are held at once, as their holders see it, the limit is never above %d",
				most, name, maxSlots)
		}
		p.stat("slots of "+name, "%d held, at most %d at once of %d", len(held[name]), most, maxSlots)
	}
	if held := x.Replayed.oracle.slots; held.taken > 0 {
		p.stat("held for longest without being kept", "%v", held.oldest.Round(time.Millisecond))
	}
	p.noteEvidence(len(held) + x.Replayed.oracle.slots.taken)
	p.stat("slots taken, reclaimed, left on purpose", "%d, %d, %d", x.Replayed.oracle.slots.taken, x.Replayed.oracle.slots.ended, left)
}

// checkNoSlotRevived checks that no slot is reported as live after it was reported as reclaimed.
func (x *Case) checkNoSlotRevived(p *problems) {
	gone := make(map[string]*history.Op) // the first operation that reported the slot as reclaimed
	beats := make([]*history.Op, 0)
	for _, o := range x.ops {
		if o.Kind == history.KindPublic && o.Public.Method == history.Heartbeat && o.Outcome == history.OK {
			beats = append(beats, o)
		}
	}
	slices.SortStableFunc(beats, func(a, b *history.Op) int { return int(int64(a.PublicReply.Index) - int64(b.PublicReply.Index)) })
	for _, o := range beats {
		for _, id := range o.PublicReply.Live {
			if g := gone[id]; g != nil && g.PublicReply.Index < o.PublicReply.Index {
				p.add(place(o), "slot %s is told to live at index %d, it was told to be reclaimed at index %d",
					id, o.PublicReply.Index, g.PublicReply.Index)
			}
		}
		for _, id := range o.PublicReply.Reclaimed {
			if gone[id] == nil {
				gone[id] = o
			}
		}
	}
}

// maxOverlap returns how many of the spans have an instant in common, at most, and
// one that they have.
func maxOverlap(all []*history.SlotHold) (most int, at history.Time) {
	type edge struct {
		at    history.Time
		begin bool
	}
	var edges []edge
	for _, h := range all {
		edges = append(edges, edge{h.First, true}, edge{h.Last, false})
	}
	slices.SortFunc(edges, func(a, b edge) int {
		switch {
		case a.at != b.at:
			return int(max(-1, min(1, a.at-b.at)))
		case a.begin == b.begin:
			return 0
		case a.begin: // spans that touch have an instant in common
			return -1
		}
		return 1
	})
	n := 0
	for _, e := range edges {
		if !e.begin {
			n--
			continue
		}
		n++
		if n > most {
			most, at = n, e.at
		}
	}
	return most, at
}
