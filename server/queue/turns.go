package queue

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/transport"
)

// One goroutine serves all queues, in rounds. A round tests the first requests of the queues that are due, and proposes those that
// fit together. The next round begins when they have been applied, so its tests see their charges.

// keepSlack is by how much a stack's next wait may exceed its last one, and the stack still keeps its old place. Equal rates would
// otherwise differ by the time of a commit.
const keepSlack = 20 * time.Millisecond

// Run gives the waiting requests their turns until ctx ends.
func (t *Table) Run(ctx context.Context) {
	replica := t.cfg.Replica
	keys := replica.KeyChanges().NewReader()
	for policyVersion := uint64(0); ; {
		changed := replica.Changed()
		changes, missed, moreKeys := keys.Read()
		latest := replica.Notice().PolicyVersion
		t.wakeChanged(changes, missed || latest != policyVersion)
		policyVersion = latest
		if turns := t.chooseTurns(); len(turns) > 0 {
			t.proposeTurns(ctx, turns)
		}
		select {
		case <-t.hasDue:
		case <-moreKeys:
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}

// wake makes the next round test the first request of q, which may be nil. t.mu must be held.
func (t *Table) wake(q *queue) {
	if q == nil {
		return
	}
	t.due[q] = struct{}{}
	select {
	case t.hasDue <- struct{}{}:
	default:
	}
}

// wakeQueuesOf wakes the queues of all keys of w. t.mu must be held.
func (t *Table) wakeQueuesOf(w *waiter) {
	for i := range w.request.Charge.Parts {
		t.wake(t.queueOf(&w.request.Charge.Parts[i]))
	}
}

// WakeKeys has the first requests in the queues of the given keys tested again. Run notices other changes than settlements by itself.
func (t *Table) WakeKeys(keys []transport.KeyChange) { t.wakeChanged(keys, false) }

// wakeChanged wakes the queues of changed keys, or all queues if all is true.
func (t *Table) wakeChanged(changes []transport.KeyChange, all bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, c := range changes {
		t.wake(t.byKey[queueKey{c.Policy, c.Key}])
		all = all || c.AllKeys
	}
	if all {
		for _, q := range t.byKey {
			t.wake(q)
		}
	}
}

// FindReservedKeys returns the keys of an open reservation, or nil if no request waits. Pass them to WakeKeys after its settlement.
func (t *Table) FindReservedKeys(id string) (keys []transport.KeyChange) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.byKey) == 0 {
		return nil
	}
	var estimates []fsm.Estimate
	t.cfg.Replica.Query(func(m *fsm.Machine) { estimates, _ = m.EstimatesOf(id) }) // An unknown reservation has none.
	for _, x := range estimates {
		keys = append(keys, transport.KeyChange{Policy: x.Policy, Key: x.Key})
	}
	return keys
}

// proposeTurns proposes the requests of the polls together and in order, and ends the polls.
func (t *Table) proposeTurns(ctx context.Context, turns []*poll) {
	requests := make([]*Request, len(turns))
	for i, p := range turns {
		requests[i] = p.request
	}
	t.cfg.Propose(ctx, requests)
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, p := range turns {
		p.waiter.poll = nil
		t.recordResult(p.request, p.waiter)
		close(p.done)
	}
}

// A round chooses the requests that are proposed together. Table.mu is held throughout.
type round struct {
	*Table
	now time.Time
	// isCleared has an element for each waiter that the round has tested. It is true if the waiter holds up no later one,
	// because it has its turn, or because its units are set aside until its next poll.
	isCleared map[*waiter]bool
	// cleared has the number of cleared waiters at the front of each queue, and claimed their cost for each key.
	cleared map[*queue]int
	claimed map[queueKey]int64
	turns   []*poll
}

// chooseTurns runs a round for the queues that are due, and returns the polls that have their turns.
func (t *Table) chooseTurns() []*poll {
	t.mu.Lock()
	defer t.mu.Unlock()
	due := t.due
	if len(due) == 0 {
		return nil
	}
	t.due = make(map[*queue]struct{})
	r := &round{
		Table: t, now: time.Now(), isCleared: make(map[*waiter]bool), cleared: make(map[*queue]int), claimed: make(map[queueKey]int64),
	}
	for q := range due {
		r.advance(q, nil)
	}
	return r.turns
}

// advance tests the waiters of q in order until one must stay, and reports whether there is such a waiter. If before is not nil,
// advance considers only the waiters that have arrived earlier.
func (r *round) advance(q *queue, before *waiter) (isHeldUp bool) {
	for r.cleared[q] < len(q.waiters) {
		w := q.waiters[r.cleared[q]]
		isCleared, isTested := r.isCleared[w]
		switch {
		case before != nil && w.compare(before) >= 0:
			return false
		case !isTested:
			r.isCleared[w] = r.visit(w)
		case isCleared:
			r.cleared[q]++
		default:
			return true
		}
	}
	return false
}

// visit tests a waiter at the front of a queue, and gives it its turn, moves it to another queue, or lets it stay. It reports whether
// the waiter is cleared.
func (r *round) visit(w *waiter) (isCleared bool) {
	parts := w.request.Charge.Parts
	isHeldUp, queued := make([]bool, len(parts)), make([]int64, len(parts))
	for i := range parts {
		q := r.queueOf(&parts[i])
		isHeldUp[i] = q != nil && r.advance(q, w)
	}
	for i := range parts {
		queued[i] = r.claimed[keyOf(&parts[i])]
	}
	v := r.test(w.request, queued)
	var behind *queue // In this queue, an earlier request still waits.
	if i := v.findHeldUp(parts, func(i int) bool { return isHeldUp[i] }); i >= 0 {
		behind = r.queueOf(&parts[i])
	}
	// A denial has a true reason and retry time only if no other request of this round has contributed to it.
	isExactDenial := v.err == nil && !v.fits() && slices.Max(queued) == 0
	// A region cannot test a stack of which only some keys are at home there, but its log can deny such a stack.
	isUntestable := len(parts) > 1 && errors.Is(v.err, fsm.ErrForward)
	switch {
	case isUntestable && r.now.Before(w.notBefore):
		w.wakeAfter(w.notBefore.Sub(r.now))
	case isUntestable:
		r.giveTurn(w) // The next request waits for the outcome.
	case v.err != nil, v.isStored, isExactDenial && !w.request.Queueing.CanOutwait(v.decision()):
		r.giveTurn(w) // The log ends the wait, and is expected to charge nothing.
		return true
	case v.fits() && behind != nil:
		r.leaveAllBut(w, r.move(w, behind.queueKey, 0))
	case v.fits() && r.now.Before(w.notBefore):
		w.wakeAfter(w.notBefore.Sub(r.now))
	case v.fits(), isExactDenial && behind == nil && r.needsAttempt(w, v):
		r.claim(w)
		r.giveTurn(w)
		return true
	default:
		r.choosePlaces(w, v, behind == nil)
	}
	return false
}

// needsAttempt reports whether w must be proposed although the verdict denies it. Only a command counts as a tenant's demand
// for a fair share, and only a command asks another cluster or a holder for its units.
func (r *round) needsAttempt(w *waiter, v *verdict) bool {
	reason := strategy.PropertiesOf(v.decision().Reason)
	if reason.IsBlock || r.now.Before(w.retryAt) {
		return false
	}
	p := r.cfg.Catalog.Find(w.request.Charge.Parts[v.binding].Policy).Policy
	return reason.HeldElsewhere || (p != nil && p.Kind == policy.FairShare)
}

// claim sets the cost of w aside, so that later waiters are cleared only if they fit on top of it.
func (r *round) claim(w *waiter) {
	for _, p := range w.request.Charge.Parts {
		r.claimed[keyOf(&p)] = min(r.claimed[keyOf(&p)]+p.Cost, strategy.MaxCost)
	}
}

// giveTurn has w proposed if it has a poll. Otherwise its next call or its expiry wakes its queues.
func (r *round) giveTurn(w *waiter) {
	if w.poll != nil {
		w.poll.hasTurn = true
		r.turns = append(r.turns, w.poll)
	}
}

// choosePlaces decides in which queues a denied waiter stands from now on. isFirst is true if no earlier request waits for its keys.
//
// A stack that its own queue no longer holds up joins the queue of the part that denies it. If it always gave up its old place, it
// could move between two busy keys forever. If it never did, a slow key would hold up a shared one. It therefore keeps the old
// place only if the new wait is no longer than the last.
func (r *round) choosePlaces(w *waiter, v *verdict, isFirst bool) {
	parts, wait := w.request.Charge.Parts, retryTimeOf(v.decision())
	if len(w.places) == 1 {
		for i := range parts {
			if d := &v.decisions[i]; !d.Allowed && keyOf(&parts[i]) == w.places[0].queueKey {
				w.noteWait(retryTimeOf(d))
				w.wakeAfter(min(wait, retryTimeOf(d)))
				return
			}
		}
	}
	key := keyOf(&parts[v.binding])
	q, patience := r.byKey[key], w.keepsUntil.Sub(r.now)
	if !slices.Contains(w.places, q) {
		patience = w.lastWait
		q = r.move(w, key, wait)
	}
	if !isFirst || wait > patience+keepSlack {
		r.leaveAllBut(w, q)
	}
	w.wakeAfter(wait)
}

// move adds w to the queue of a key for which it must wait for the given time, and returns that queue.
func (r *round) move(w *waiter, k queueKey, wait time.Duration) *queue {
	q := r.join(w, k)
	r.cleared[q] = min(r.cleared[q], q.indexOf(w))
	w.lastWait, w.keepsUntil = 0, r.now.Add(wait)
	w.noteWait(wait)
	return q
}

// noteWait raises w.lastWait to a result of retryTimeOf, unless that only says that w does not fit together with other requests.
func (w *waiter) noteWait(wait time.Duration) {
	if wait < maxRetryTime {
		w.lastWait = max(w.lastWait, wait)
	}
}

// wakeAfter has w tested again after the given time, in the queues that it holds up.
func (w *waiter) wakeAfter(wait time.Duration) {
	for _, q := range w.places {
		q.timer.Reset(min(wait, maxTestInterval))
	}
}
