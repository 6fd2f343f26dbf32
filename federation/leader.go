package federation

import (
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/deadline"
	"github.com/tkcoord/tkcoord/internal/fairqueue"
)

// A Log gives a Leader access to the replicated state of its own region.
type Log interface {
	// Query calls f with a state that includes every command for which Commit has returned. f must
	// not modify the state.
	Query(f func(*fsm.Machine))
	// Commit proposes a valid command and waits until it is applied. It fails if the state machine
	// refuses the command, or if the proposal fails, for example because the leader's term has
	// ended.
	Commit(fsm.Command) error
	// Now reads the region's cluster clock.
	Now() clock.Millis
}

// Intervals and timeouts of a Leader, in ms.
const (
	// maxHeartbeat and minHeartbeat bound the interval between heartbeats. A heartbeat is a request
	// that the region sends even if it needs nothing, because each reply renews the leases of all
	// its escrows. The interval is maxHeartbeat unless the root's leases are short.
	maxHeartbeat, minHeartbeat clock.Millis = 2000, 100
	// unreachableAfter is for how long requests may fail before the parent is declared unreachable.
	// It is longer than an election at the parent.
	unreachableAfter clock.Millis = 2000
	// minRequestInterval is the least time between two requests while the first one is in flight.
	minRequestInterval clock.Millis = 10
	// maxRetryPause bounds the pause before a failed request is retried. maxRefusedPause applies
	// instead if the parent has refused the region, because each refused request costs the parent a
	// log entry and only an operator can end the refusal.
	maxRetryPause, maxRefusedPause clock.Millis = 250, 1000
)

// requestsPerRoundTrip is how many requests a Leader sends at most in the time of one round trip. A
// recall or a refill therefore waits for only that fraction of a round trip. Twice as many requests
// may be in flight.
const requestsPerRoundTrip = 6

// A Leader decides what a region sends to its parent during one Raft term, and commits the replies.
// It starts no goroutines and does no network I/O. Its owner calls Next and sends the request, and may
// call Next again before the reply arrives. It passes the outcome of each request to HandleReply or
// HandleFailure, in the order of the requests. A failure abandons all requests in flight.
//
// Only RoundTrip and Backlog may be called concurrently with other methods. All instants are on the
// region's clock.
type Leader struct {
	// name is the name of the region.
	name string
	term uint64
	log  Log
	// newIncarnation returns a random number other than 0.
	newIncarnation func() uint64

	slow    slowKeys
	budgets map[limitID]*budget
	// budgetsOf counts the budgets of each policy.
	budgetsOf map[string]int
	// Each budget is either in schedule, by the time of its next review, or waits for that review in due
	// or, if the parent waits for its answer, in dueRecalled.
	schedule         deadline.Heap[clock.Millis, *budget]
	due, dueRecalled fairqueue.Queue[*budget]
	// recalls holds the parent's notices that are not in the log yet.
	recalls []fsm.CreditReturn

	sharedLimits map[limitID]*sharedLimit
	// reportsDue is the earliest instant at which a concurrency limit is due for review.
	reportsDue clock.Millis

	local localReporter
	homes homeTracker

	// inFlight holds the requests that have no outcome yet, oldest first.
	inFlight []*Request
	// seq is the sequence number of the newest request, and repliedSeq that of the newest one that is
	// no longer in flight.
	seq, repliedSeq uint64
	// heartbeat is the current interval between heartbeats.
	heartbeat clock.Millis
	// heartbeatAt is when the next heartbeat is due. No request is sent before notBefore, which is
	// set after a failure and after a reply that grants nothing.
	heartbeatAt, notBefore clock.Millis
	// lastReplyAt is when the newest reply was committed. failingSince is when the first failed
	// request after that reply was sent. Each is 0 if there is none.
	lastReplyAt, failingSince clock.Millis
	// lastRTT is the newest round-trip time in ms, capped at unreachableAfter. minRTT approximates
	// the minimum of the recent ones: it rises by at most 1 ms with each reply.
	lastRTT, minRTT clock.Millis
	// parentVersion is the version of the parent's policies in the newest reply.
	parentVersion uint64

	// mu guards the fields below. The owner of the Leader may read them without it.
	mu sync.Mutex
	// avgRTT is the moving average of the time, in ms, from sending a request until its reply is
	// committed. It is 0 before the first reply.
	avgRTT clock.Millis
	// backlog is the number of budgets that the latest call of Next left waiting for their review, and
	// backlogSince is when the first of them became due.
	backlog      int
	backlogSince clock.Millis
}

// NewLeader returns the Leader of the named region for one term. The function newIncarnation must
// return random numbers other than 0.
func NewLeader(name string, term uint64, log Log, newIncarnation func() uint64) *Leader {
	return &Leader{
		name: name, term: term, log: log, newIncarnation: newIncarnation, heartbeat: maxHeartbeat, slow: newSlowKeys(),
		homes:   newHomeTracker(),
		budgets: make(map[limitID]*budget), budgetsOf: make(map[string]int), sharedLimits: make(map[limitID]*sharedLimit),
	}
}

// RecordDemand records the demand that one applied log entry has reported, and schedules the
// affected budgets and concurrency limits for review.
func (l *Leader) RecordDemand(now clock.Millis, demands []fsm.Demand) {
	for i := range demands {
		switch d := &demands[i]; {
		case d.Report != nil:
			l.recordConcurrencyReport(d, now)
		case d.Ask != nil:
			l.recordAsk(d.Ask, d.IsCrowded, now)
		default:
			l.recordBudgetDemand(now, d)
		}
	}
}

// ForceHeartbeat makes the next heartbeat due immediately.
func (l *Leader) ForceHeartbeat() { l.heartbeatAt = 0 }

// Next returns the request to send now. If there is none, it returns the instant at which to call
// Next again; new demand, a recall and the outcome of a request are reasons to call it earlier. Next
// may commit a command that starts a session or returns credits. It returns the error of that commit
// only if it has no request to send.
func (l *Leader) Next() (q *Request, due clock.Millis, err error) {
	var p region.ParentState
	l.log.Query(func(m *fsm.Machine) { p = m.Parent() })
	err = errors.Join(l.commitRecalls(), l.commitKeyRecalls())
	now := l.log.Now()
	l.queueDueBudgets(now)
	defer l.publishBacklog()
	if at := l.earliestRequest(&p); now < at {
		return nil, at, err
	}
	if p.Incarnation == 0 {
		return nil, now, l.startNewSession(0)
	}
	budgets := l.takeDueBudgets()
	var idle fsm.ReturnCredits
	l.log.Query(func(m *fsm.Machine) { idle = l.idleCredits(m, budgets, now) })
	if len(idle.Returns) > 0 {
		err = l.log.Commit(idle) // If the commit fails, the request does not report the return.
	}
	// NB: the clock is read before the request is sent. A later reading would extend the region's
	// leases by the duration of the round trip.
	now = l.log.Now()
	// Shares and local policies are in only one request in flight, whose reply says what to report next.
	mayReport := !slices.ContainsFunc(l.inFlight, func(q *Request) bool { return len(q.ConcurrencyReports) > 0 || q.Local != nil })
	l.log.Query(func(m *fsm.Machine) {
		q = NewRequest(l.name, m, l.term, l.seq, now)
		l.addLeaseRequests(m, q, budgets)
		if mayReport {
			l.addConcurrencyReports(m, q)
			q.Local = l.local.pending(m, now)
		}
		l.addHomeRequest(m, q)
	})
	isEmpty := len(q.Leases)+len(q.ConcurrencyReports) == 0 && q.Local == nil && !l.homes.needsExchange(&q.Homes)
	needsHeartbeat := now >= l.heartbeatAt && len(l.inFlight) == 0 // A request in flight serves as one.
	if isEmpty && !needsHeartbeat {
		return nil, l.nextDue(now, mayReport), err
	}
	l.seq, q.RoundTrip, l.inFlight = q.Seq, l.avgRTT, append(l.inFlight, q)
	l.homes.noteSent(&q.Homes)
	return q, now, nil
}

// earliestRequest returns the instant before which no request may be sent, unless one in flight gets
// its outcome. Requests overlap only while the parent replies and the region has a session.
func (l *Leader) earliestRequest(p *region.ParentState) clock.Millis {
	if len(l.inFlight) == 0 {
		return l.notBefore
	}
	mayOverlap := p.Session != 0 && l.parentReplies()
	if !mayOverlap || len(l.inFlight) >= 2*requestsPerRoundTrip {
		return l.log.Now() + maxHeartbeat
	}
	return max(l.notBefore, l.inFlight[len(l.inFlight)-1].SentAt+max(l.avgRTT/requestsPerRoundTrip, minRequestInterval))
}

// parentReplies reports whether the parent has replied in this term, and no request has failed
// since its latest reply.
func (l *Leader) parentReplies() bool { return l.lastReplyAt != 0 && l.failingSince == 0 }

// nextDue returns when Next may have a request, after it has found none at now.
func (l *Leader) nextDue(now clock.Millis, mayReport bool) clock.Millis {
	if l.due.Len()+l.dueRecalled.Len() > 0 {
		return now
	}
	due := l.heartbeatAt
	if len(l.inFlight) > 0 {
		due = now + maxHeartbeat
	}
	if mayReport {
		due = min(due, l.reportsDue)
	}
	due = min(due, l.homes.nextDue(now))
	if l.schedule.Len() > 0 {
		at, _ := l.schedule.Peek()
		due = min(due, at)
	}
	return due
}

func (l *Leader) publishBacklog() {
	since := clock.MaxInstant
	for _, queue := range []*fairqueue.Queue[*budget]{&l.due, &l.dueRecalled} {
		queue.EachOldest(func(b *budget) { since = min(since, b.dueAt) })
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.backlog, l.backlogSince = l.due.Len()+l.dueRecalled.Len(), since
}

// Backlog describes the keys that wait for their turn to be included in a request.
func (l *Leader) Backlog() Backlog {
	now := l.log.Now()
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.backlog == 0 {
		return Backlog{}
	}
	return Backlog{Len: l.backlog, Age: time.Duration(now-l.backlogSince) * time.Millisecond}
}

// HandleReply validates the reply r to the request q and commits it. The argument to is the holder that
// the reply is addressed to. After an error the caller must call Leader.HandleFailure.
func (l *Leader) HandleReply(q *Request, to escrow.Holder, r *fsm.Result) error {
	reply, err := q.ValidateReply(to, r)
	if err != nil {
		return err
	}
	if reply.Overtaken && len(l.inFlight) > 1 && l.inFlight[0] == q {
		// The reply has a later stamp than that of the next request, which the log would then refuse.
		l.abandonRequests(1, l.log.Now())
		return nil
	}
	l.recallOvertakenGrants(reply, q.Seq)
	if err := l.log.Commit(reply); err != nil {
		return err
	}
	now := l.log.Now()
	l.inFlight, l.repliedSeq = slices.DeleteFunc(l.inFlight, func(other *Request) bool { return other.Seq <= q.Seq }), q.Seq
	l.recordRoundTrip(now - q.SentAt)
	l.local.acknowledge(q.Local)
	l.homes.noteReply(&q.Homes, &reply.Homes, now)
	l.lastReplyAt, l.failingSince, l.parentVersion = now, 0, reply.PolicyVersion
	if reply.Root.Latest == 0 { // the parent grants nothing at present
		l.notBefore = now + minHeartbeat
	}
	l.log.Query(func(m *fsm.Machine) {
		for i := range q.Leases {
			l.recordLeaseResponse(m, &q.Leases[i], &r.Leases[i], now)
		}
		for _, offer := range reply.Homes.Offers {
			l.acceptOffer(m, offer, now)
		}
	})
	l.noteLostHomes(reply.Homes.Ended, now)
	for i, u := range q.ConcurrencyReports {
		if c := l.sharedLimits[limitID{u.Policy, u.Key}]; c != nil {
			l.markDue(c)
			if errors.Is(r.Shares[i].Err, region.ErrNoEscrow) {
				c.renewAt = 0
			}
		}
	}
	l.heartbeatAt = q.SentAt + l.heartbeat
	if reply.Root.Latest == 0 && !reply.Removed {
		l.heartbeatAt = now + minHeartbeat
	}
	return nil
}

// recordRoundTrip records the round-trip time of a request.
func (l *Leader) recordRoundTrip(trip clock.Millis) {
	l.mu.Lock()
	defer l.mu.Unlock()
	trip = min(max(trip, 1), unreachableAfter)
	if l.avgRTT == 0 || trip < l.avgRTT/2 {
		// A much faster trip resets the average, because the first requests also open connections.
		l.avgRTT, l.minRTT = trip, trip
	}
	l.avgRTT, l.lastRTT, l.minRTT = (3*l.avgRTT+min(trip, 2*l.avgRTT+2)+2)/4, trip, min(l.minRTT+1, trip)
}

// HandleFailure handles a request that got no valid reply, or whose reply could not be committed.
// It schedules a retry after a pause. Depending on the cause, which may be an error of the parent's
// state machine, the region may also start a new session, raise fsm.AlarmDestroyed, or declare the
// parent unreachable. The result is the error of Log.Commit.
func (l *Leader) HandleFailure(q *Request, cause error) error {
	now := l.log.Now()
	if l.failingSince == 0 {
		l.failingSince = q.SentAt
	}
	maxPause := maxRetryPause
	if errors.Is(cause, fsm.ErrRegion) {
		maxPause = maxRefusedPause
	}
	l.heartbeatAt, l.notBefore = 0, now+min(10+(now-l.failingSince)/16, maxPause)
	l.abandonRequests(len(l.inFlight), now)
	if g, ok := errors.AsType[*fsm.GenerationError](cause); ok && g.Current > q.Generation && g.Current <= fsm.MaxGeneration {
		return l.startNewSession(g.Current)
	}
	if err := l.recordRefusal(cause); err != nil {
		return err
	}
	var p region.ParentState
	l.log.Query(func(m *fsm.Machine) { p = m.Parent() })
	// A parent that refuses a region may have taken the region's delegated keys back, so the region must
	// stop deciding them by starting a new session.
	replaced := errors.Is(cause, fsm.ErrRegion) && q.Session != 0
	hasSessionEnded := errors.Is(cause, fsm.ErrSession) || errors.Is(cause, fsm.ErrReplaced)
	if replaced || hasSessionEnded || errors.Is(cause, ErrTotalsMismatch) {
		return l.startNewSession(0)
	}
	// With ParentCutOff, the region still believes that the parent replies, and must record that it no longer does.
	isLossRecorded := p.Unreachable && !p.ParentCutOff
	// A cluster that has not joined its parent has no contact to lose.
	hasLostContact := p.Owner != "" && now-l.failingSince >= unreachableAfter
	if !hasLostContact || isLossRecorded {
		return nil
	}
	return l.log.Commit(fsm.ParentLost{Lost: fsm.LostContact})
}

// abandonRequests makes the next requests repeat everything that the n oldest requests in flight have
// reported.
func (l *Leader) abandonRequests(n int, now clock.Millis) {
	for _, q := range l.inFlight[:n] {
		l.repliedSeq = q.Seq
		l.homes.noteAbandoned(&q.Homes, now)
		for _, a := range q.Leases {
			b := l.budgetOf(limitID{a.Policy, a.Key}, now)
			b.reportAt = now
			l.scheduleBy(b, now)
		}
		for _, u := range q.ConcurrencyReports {
			l.HandleSharePush(u.Policy, u.Key)
		}
	}
	l.inFlight = slices.Delete(l.inFlight, 0, n)
}

// recordRefusal commits to the region's log that the parent refuses the region, and raises fsm.AlarmDestroyed, if cause says so and
// the log does not yet.
func (l *Leader) recordRefusal(cause error) error {
	var position fsm.Position
	var hasAlarm bool
	l.log.Query(func(m *fsm.Machine) { position, hasAlarm = m.Position(), m.HasAlarm(fsm.AlarmDestroyed) })
	if errors.Is(cause, fsm.ErrRegion) && position.IsRegion && !position.IsRefused {
		if err := l.log.Commit(fsm.ParentLost{Lost: fsm.LostAcceptance}); err != nil {
			return err
		}
	}
	if !errors.Is(cause, fsm.ErrDestroyed) || hasAlarm {
		return nil
	}
	return l.log.Commit(fsm.Alarm{Kind: fsm.AlarmDestroyed, Detail: "the parent has declared this region destroyed and refuses it; " +
		"limits with delegated keys may have been exceeded; run tkcoord region status for the next steps"})
}

// startNewSession makes the region a new holder at its parent, without any credits. generation is
// the parent's new generation if the parent was recovered, and 0 otherwise.
func (l *Leader) startNewSession(generation uint64) error {
	clear(l.budgets)
	clear(l.budgetsOf)
	l.schedule.Clear()
	l.due, l.dueRecalled, l.recalls = fairqueue.Queue[*budget]{}, fairqueue.Queue[*budget]{}, nil
	l.heartbeatAt, l.local = 0, localReporter{}
	return l.log.Commit(fsm.ParentLost{Lost: fsm.LostSession, Incarnation: l.newIncarnation(), Generation: generation})
}

// RoundTrip returns the average time from sending a request until its reply is committed. It is 0
// before the first reply.
func (l *Leader) RoundTrip() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return time.Duration(l.avgRTT) * time.Millisecond
}
