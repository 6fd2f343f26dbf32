package federation

import (
	"hash/maphash"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/deadline"
)

// The region's state machine knows which delegated keys it must return or report. The leader only chooses the keys to ask for, and
// avoids sending the same thing twice at a time.

const (
	// The region asks for the keys of a request when it forwards such a request for the second time within askWithin ms.
	askWithin clock.Millis = 600_000
	// askDelay is how many ms an ask waits. Otherwise it could overtake the forwarded request, which would recall the key again.
	askDelay clock.Millis = 20
	// The pause between two asks for the same keys doubles from minAskPause to maxAskPause ms.
	minAskPause, maxAskPause clock.Millis = 1000, 16_000
	// maxCandidates bounds each of the two generations of remembered requests, at about 60 bytes each.
	maxCandidates = 1 << 19
	// maxQueuedAsks bounds the asks that wait for an exchange, and also the deferred ones. A further ask is dropped, and the next
	// request repeats it.
	maxQueuedAsks = 1 << 14
	// fullReports is the number of reports that is worth an exchange. Fewer wait for the next heartbeat.
	fullReports = 64
)

// A homeTracker is the leader's state for delegated keys. Its instants are on the region's clock.
type homeTracker struct {
	seed maphash.Seed
	// recent and older remember forwarded requests by the hash of their keys. recent has been filled since rotatedAt.
	recent, older map[uint64]candidate
	rotatedAt     clock.Millis
	// asks is the queue of asks, and askTimes says from when each may be sent.
	asks     []fsm.Ask
	askTimes []clock.Millis
	// deferred has the asks that the root has deferred, by the hash of their keys. repeats says when each is queued again.
	deferred map[uint64]*deferredAsk
	repeats  deadline.Heap[clock.Millis, uint64]
	// recalls holds the root's notices that are not in the log yet.
	recalls []fsm.DelegationRecall
	// awaitsRecalls is true if the root may have recalls that only its next reply can tell.
	awaitsRecalls bool
	// inFlight has the delegations that a request in flight returns or reports.
	inFlight map[fsm.DelegationID]bool
	// postponed has the returns that the root has not accepted yet. They are sent again from retryAt on.
	postponed map[fsm.DelegationID]bool
	retryAt   clock.Millis
}

// A candidate is what the leader remembers about the keys of a forwarded request.
type candidate struct {
	forwardedAt clock.Millis
	// The latest ask was queued at askedAt, and the next one may be pause ms later. Both are 0 before the first.
	askedAt, pause clock.Millis
}

// A deferredAsk is an ask that waits to be repeated.
type deferredAsk struct {
	ask        fsm.Ask
	heapHandle deadline.Handle // the position in homeTracker.repeats
}

func newHomeTracker() homeTracker {
	return homeTracker{
		seed: maphash.MakeSeed(), recent: make(map[uint64]candidate), deferred: make(map[uint64]*deferredAsk),
		inFlight: make(map[fsm.DelegationID]bool), postponed: make(map[fsm.DelegationID]bool),
	}
}

// hashKey returns the hash of one key.
func (t *homeTracker) hashKey(policy, key string) uint64 {
	return maphash.Comparable(t.seed, limitID{policy, key})
}

// hashAsk returns the sum of the hashes of the keys of an ask. Each renewal has a hash of its own.
func (t *homeTracker) hashAsk(ask fsm.Ask) (hash uint64) {
	for _, k := range ask {
		hash += t.hashKey(k.Policy, k.Key) + k.Replaces
	}
	return hash
}

// queueAsk appends an ask that may be sent from the given instant, if there is room for it.
func (t *homeTracker) queueAsk(ask fsm.Ask, from clock.Millis) {
	if len(t.asks) < maxQueuedAsks {
		t.asks, t.askTimes = append(t.asks, ask), append(t.askTimes, from)
	}
}

// usesEscrow reports whether a key of the ask is served from an escrow, and so must not get a home now.
func (l *Leader) usesEscrow(ask fsm.Ask) bool {
	return slices.ContainsFunc(ask, func(k fsm.AskedKey) bool {
		b := l.budgets[limitID{k.Policy, k.Key}]
		return b != nil && !b.isReleased
	})
}

func (t *homeTracker) find(hash uint64) (c candidate, known bool) {
	c, known = t.recent[hash]
	if !known {
		c, known = t.older[hash]
	}
	return c, known
}

func (t *homeTracker) remember(hash uint64, c candidate, now clock.Millis) {
	if len(t.recent) >= maxCandidates || now-t.rotatedAt >= askWithin {
		t.recent, t.older, t.rotatedAt = make(map[uint64]candidate), t.recent, now
	}
	t.recent[hash] = c
}

// recordAsk counts a request that the region has left to the root, and queues its ask if that is due. Under a crowded policy it skips the
// first ask, so that the room goes to keys that stay in use, and not to keys that a client has invented for a few requests.
func (l *Leader) recordAsk(ask fsm.Ask, isCrowded bool, now clock.Millis) {
	if l.usesEscrow(ask) {
		for _, k := range ask {
			if b := l.budgets[limitID{k.Policy, k.Key}]; b != nil {
				b.stack = ask
			}
		}
		return
	}
	t, hash := &l.homes, l.homes.hashAsk(ask)
	c, known := t.find(hash)
	if ask[0].Replaces != 0 { // A renewal needs no second request.
		c.forwardedAt, known = now, true
	}
	switch {
	case !known || now-c.forwardedAt > askWithin:
		c = candidate{}
	case now >= c.askedAt+c.pause:
		c.askedAt, c.pause = now, min(max(minAskPause, 2*c.pause), maxAskPause)
		if !isCrowded || c.pause > minAskPause {
			t.queueAsk(ask, now+askDelay)
		}
	}
	c.forwardedAt = now
	t.remember(hash, c, now)
}

// deferAsk schedules the repetition of an ask, in the place of an earlier one for the same keys.
func (t *homeTracker) deferAsk(ask fsm.Ask, until clock.Millis) {
	hash := t.hashAsk(ask)
	if t.deferred[hash] == nil && len(t.deferred) < maxQueuedAsks {
		t.deferred[hash] = new(deferredAsk)
	}
	if d := t.deferred[hash]; d != nil {
		d.ask = slices.Clone(ask)
		t.repeats.Set(&d.heapHandle, until, hash)
	}
}

// repeatDeferredAsks queues the deferred asks that are due, without the keys that have arrived in the meantime.
func (l *Leader) repeatDeferredAsks(m *fsm.Machine, now clock.Millis) {
	isAtHome := func(k fsm.AskedKey) bool { return m.IsHomeOf(k.Policy, k.Key) }
	for t := &l.homes; t.repeats.Due(now); {
		_, hash := t.repeats.Pop()
		if ask := slices.DeleteFunc(t.deferred[hash].ask, isAtHome); len(ask) > 0 && !l.usesEscrow(ask) {
			t.queueAsk(ask, now)
		}
		delete(t.deferred, hash)
	}
}

// expectsHome reports whether the region's first ask for a key has no answer yet. One burst of requests must not earn an escrow
// meanwhile, which would keep the key from its home.
func (t *homeTracker) expectsHome(policy, key string, now clock.Millis) bool {
	c, _ := t.find(t.hashKey(policy, key))
	isFirstAsk := c.pause == minAskPause
	return isFirstAsk && now < c.askedAt+minAskPause/2
}

// HandleKeyRecall handles the root's notice that it wants a delegated key back.
func (l *Leader) HandleKeyRecall(r fsm.DelegationRecall) {
	if (fsm.ReturnKeys{Recalls: []fsm.DelegationRecall{r}}).Validate() == nil {
		// If the notice has overtaken the delegation, the reply to the next exchange repeats it.
		l.homes.recalls, l.homes.awaitsRecalls = append(l.homes.recalls, r), true
	}
}

// commitKeyRecalls commits the notices that HandleKeyRecall has received. It drops them if that fails, because the root's replies
// repeat them.
func (l *Leader) commitKeyRecalls() error {
	recalls := l.homes.recalls
	l.homes.recalls = nil
	for some := range slices.Chunk(recalls, fsm.MaxHomeItems) {
		if err := l.log.Commit(fsm.ReturnKeys{Recalls: some}); err != nil {
			return err
		}
	}
	return nil
}

// addHomeRequest adds the returns, asks and reports that are due to q. q must be sent if it gets any asks.
func (l *Leader) addHomeRequest(m *fsm.Machine, q *Request) {
	t := &l.homes
	if q.SentAt >= t.retryAt {
		clear(t.postponed)
	}
	l.repeatDeferredAsks(m, q.SentAt)
	due := 0
	for due < len(t.asks) && t.askTimes[due] <= q.SentAt {
		due++
	}
	var taken int
	q.Homes, taken = m.NewHomeRequest(t.asks[:due], func(id fsm.DelegationID) bool { return t.inFlight[id] || t.postponed[id] })
	if l.parentVersion > m.Parent().MirroredVersion { // The region could not use a delegation, and would return it again and again.
		q.Homes.Asks = nil
	}
	t.asks, t.askTimes = slices.Delete(t.asks, 0, taken), slices.Delete(t.askTimes, 0, taken)
}

// needsExchange reports whether q is a reason to send a request before the next heartbeat.
func (t *homeTracker) needsExchange(q *fsm.HomeRequest) bool {
	return len(q.Returns)+len(q.Asks) > 0 || len(q.Reports) >= fullReports || t.awaitsRecalls
}

// nextDue returns when an ask or a postponed return becomes due, after none was at now.
func (t *homeTracker) nextDue(now clock.Millis) clock.Millis {
	due := clock.MaxInstant
	if len(t.asks) > 0 {
		due = t.askTimes[0]
	}
	if t.repeats.Len() > 0 {
		at, _ := t.repeats.Peek()
		due = min(due, at)
	}
	if len(t.postponed) > 0 {
		due = min(due, t.retryAt)
	}
	return max(due, now+clock.Resolution)
}

// noteSent records that q is in flight.
func (t *homeTracker) noteSent(q *fsm.HomeRequest) {
	t.awaitsRecalls = false
	for _, keys := range [...][]fsm.DelegatedKey{q.Returns, q.Reports} {
		for i := range keys {
			t.inFlight[keys[i].DelegationID] = true
		}
	}
}

// noteOutcome records that q is no longer in flight.
func (t *homeTracker) noteOutcome(q *fsm.HomeRequest) {
	for _, keys := range [...][]fsm.DelegatedKey{q.Returns, q.Reports} {
		for i := range keys {
			delete(t.inFlight, keys[i].DelegationID)
		}
	}
}

// noteAbandoned makes later requests repeat q, which has got no usable reply.
func (t *homeTracker) noteAbandoned(q *fsm.HomeRequest, now clock.Millis) {
	t.noteOutcome(q)
	// The renewals are sent again with their returns.
	for _, ask := range q.Asks {
		isRenewal := slices.ContainsFunc(q.Returns, func(k fsm.DelegatedKey) bool {
			return k.Key == ask[0].Key && k.Policy == ask[0].Policy
		})
		if !isRenewal {
			t.queueAsk(ask, now)
		}
	}
}

// noteReply records the committed reply a to q.
func (t *homeTracker) noteReply(q *fsm.HomeRequest, a *fsm.HomeReply, now clock.Millis) {
	t.noteOutcome(q)
	if len(t.postponed) == 0 {
		t.retryAt = now + minHeartbeat
	}
	for i := range q.Returns {
		t.postponed[q.Returns[i].DelegationID] = true
	}
	for _, id := range a.Ended {
		delete(t.postponed, id)
		t.noteEnded(id, now)
	}
	for _, d := range a.Deferred {
		t.deferAsk(d.Ask, now+d.Delay)
	}
}

// noteEnded lets the next request of a key whose delegation has ended ask for it. After a brief delegation, the pause between the
// asks goes on growing, so that a key which another site uses too does not move with every request.
func (t *homeTracker) noteEnded(id fsm.DelegationID, now clock.Millis) {
	hash := t.hashKey(id.Policy, id.Key)
	c, _ := t.find(hash)
	if now-c.askedAt > maxAskPause {
		c = candidate{}
	}
	c.forwardedAt = now
	t.remember(hash, c, now)
}
