package federation

import (
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/bug"
	"github.com/tkcoord/tkcoord/internal/deadline"
)

// A Log gives a Leader access to the replicated state of its own region.
type Log interface {
	// Query calls f with a state that includes every command for which Commit has returned. f must
	// not modify the state.
	Query(f func(*fsm.Machine))
	// Commit proposes a valid command and waits until it is applied. It fails if the state machine
	// refuses the command, or the leader's term has ended.
	Commit(fsm.Command) error
	// Now reads the region's cluster clock.
	Now() clock.Millis
}

// Intervals and timeouts of a Leader, in ms.
const (
	// longestBeat and shortestBeat bound the interval between heartbeats. A heartbeat is a request
	// that the region sends even if it needs nothing, because each reply renews the leases of all
	// its escrows. The interval is longestBeat unless the root's leases are short.
	longestBeat, shortestBeat clock.Millis = 2000, 100
	// patience is for how long requests may fail before the parent is declared unreachable. It is
	// longer than an election at the parent.
	patience clock.Millis = 2000
	// refusedFor is for how long the region remembers that the parent has refused a key.
	refusedFor clock.Millis = 1000
	// maxRetryPause bounds the pause before a failed request is retried. maxRefusedPause applies
	// instead if the parent has refused the region, because each refused request costs the parent a
	// log entry and only an operator can end the refusal.
	maxRetryPause, maxRefusedPause clock.Millis = 250, 1000
)

// A Leader decides what a region sends to its parent during one Raft term, and commits the replies.
// It starts no goroutines and does no network I/O. Its owner calls Next, sends the request, and
// calls either Leader.Heard or Leader.Failed before it calls Next again.
//
// Only Leader.Await and RoundTrip may be called concurrently with other methods. All instants are
// on the region's clock.
type Leader struct {
	// name is the name of the region.
	name string
	term uint64
	log  Log
	// draw returns a random number other than 0.
	draw func() uint64

	budgets  map[id]*budget
	schedule deadline.Heap[clock.Millis, *budget] // the budgets, by the time of their next review
	ceilings map[id]*ceiling
	// usesDue is the earliest instant at which a concurrency limit is due for review.
	usesDue clock.Millis
	// acks names the policies whose minimum updates the next request acknowledges.
	acks []string

	local localReporter

	// seq is the sequence number of the newest request.
	seq uint64
	// beat is the current interval between heartbeats.
	beat clock.Millis
	// askAt is when the next heartbeat is due. No request is sent before notBefore.
	askAt, notBefore clock.Millis
	// heardAt is when the newest reply was committed. failing is when the first request was sent
	// that has failed since then. Each is 0 if there is none.
	heardAt, failing clock.Millis
	// lastTrip is the newest round-trip time, and leastTrip is the minimum of the recent ones.
	lastTrip, leastTrip clock.Millis
	// offered is the version of the parent's policies in the newest reply.
	offered uint64

	// mu guards the fields below. The owner of the Leader may read them without it.
	mu sync.Mutex
	// trip is the moving average of the time from sending a request until its reply is committed.
	trip clock.Millis
	// sentAt is when the request in flight was sent, or 0.
	sentAt clock.Millis
	// refused holds the keys for which the parent has no room.
	refused map[id]refusal
}

// A refusal is the parent's error for one key, and the instant until which the region repeats it.
type refusal struct {
	err   error
	until clock.Millis
}

// NewLeader returns the Leader of the named region for one term. The function draw must return
// random numbers other than 0.
func NewLeader(name string, term uint64, log Log, draw func() uint64) *Leader {
	return &Leader{
		name: name, term: term, log: log, draw: draw, beat: longestBeat,
		budgets: make(map[id]*budget), ceilings: make(map[id]*ceiling), refused: make(map[id]refusal),
	}
}

// Drawn records the demand in one log entry.
func (l *Leader) Drawn(now clock.Millis, draws []fsm.Draw) {
	for i := range draws {
		if d := &draws[i]; d.Use != nil {
			l.used(d)
		} else {
			l.drawn(now, d)
		}
	}
}

// Prompt makes the next heartbeat due immediately.
func (l *Leader) Prompt() { l.askAt = 0 }

// Next returns the request to send now. If there is none, it returns the instant at which to call
// Next again; new demand is a reason to call it earlier. Next may commit commands, and returns the
// error of Log.Commit.
func (l *Leader) Next() (q *Question, due clock.Millis, err error) {
	now := l.log.Now()
	if now < l.notBefore {
		return nil, l.notBefore, nil
	}
	var back fsm.GiveBack
	var p region.ParentState
	l.log.Query(func(m *fsm.Machine) { p = m.Parent() })
	if p.Incarnation == 0 {
		return nil, now, l.startOver(0)
	}
	budgets := l.dueBudgets(now)
	if l.log.Query(func(m *fsm.Machine) { back = l.surplus(m, budgets, now) }); len(back.Keeps) > 0 {
		err = l.log.Commit(back) // If the commit fails, the request does not report the return.
	}
	// NB: the clock is read before the request is sent. A later reading would extend the region's
	// leases by the duration of the round trip.
	now = l.log.Now()
	l.log.Query(func(m *fsm.Machine) {
		q = NewQuestion(l.name, m, l.term, l.seq, now)
		l.addAsks(m, q, budgets)
		l.addUses(m, q)
		q.Local = l.local.pending(m, now)
		for _, name := range l.acks {
			q.Acks = append(q.Acks, m.Ack(name))
		}
	})
	if len(q.Asks)+len(q.Uses) == 0 && q.Local == nil && now < l.askAt {
		due = min(l.askAt, l.usesDue)
		if l.schedule.Len() > 0 {
			at, _ := l.schedule.Peek()
			due = min(due, at)
		}
		return nil, due, err
	}
	l.seq, q.RoundTrip = q.Seq, l.trip
	l.mu.Lock()
	defer l.mu.Unlock()
	l.sentAt = now
	return q, now, nil
}

// Heard validates the reply r to the request q and commits it. The argument to is the holder that
// the reply is addressed to. If Heard returns an error, the caller must call Leader.Failed.
func (l *Leader) Heard(q *Question, to escrow.Holder, r *fsm.Result) error {
	link, err := q.Link(to, r)
	if err != nil {
		return err
	}
	if bug.Planted(bug.AnchorLate) {
		link.SentAt = l.log.Now()
	}
	l.awaitReturns(link)
	if err := l.log.Commit(link); err != nil {
		return err
	}
	now := l.log.Now()
	l.timed(now - q.SentAt)
	l.local.acknowledge(q.Local)
	l.heardAt, l.failing, l.offered, l.acks = now, 0, link.Policies, nil
	if link.Root.Latest == 0 { // the parent grants nothing at present
		l.notBefore = now + shortestBeat
	}
	l.log.Query(func(m *fsm.Machine) {
		for i := range q.Asks {
			l.answered(m, &q.Asks[i], &r.Answers[i], now)
		}
	})
	for i, u := range q.Uses {
		if c := l.ceilings[id{u.Policy, u.Key}]; c != nil {
			if l.review(c); errors.Is(r.Shares[i].Err, region.ErrPending) {
				c.renewAt = 0
			}
			l.refuse(c.id, r.Shares[i].Err, now)
		}
	}
	if l.askAt = q.SentAt + l.beat; len(link.Handovers) > 0 || link.Root.Latest == 0 && !link.Removed {
		l.askAt = now + shortestBeat
	}
	for _, h := range link.Handovers {
		l.acks = append(l.acks, h.Policy)
	}
	return nil
}

// timed records the round-trip time of a request.
func (l *Leader) timed(trip clock.Millis) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if trip = min(max(trip, 1), patience); l.trip == 0 || trip < l.trip/2 {
		// A much faster trip resets the average, because the first requests also open connections.
		l.trip, l.leastTrip = trip, trip
	}
	l.trip, l.lastTrip, l.leastTrip, l.sentAt = (3*l.trip+min(trip, 2*l.trip+2)+2)/4, trip, min(l.leastTrip+1, trip), 0
}

// Failed handles a request that did not get a valid reply. The cause, why, may be an error of the
// parent's state machine. Depending on the cause, Failed starts a new session or declares the
// parent unreachable. It returns the error of Log.Commit.
func (l *Leader) Failed(q *Question, why error) error {
	now := l.log.Now()
	if l.failing == 0 {
		l.failing = q.SentAt
	}
	longest := maxRetryPause
	if errors.Is(why, fsm.ErrRegion) {
		longest = maxRefusedPause
	}
	l.askAt, l.notBefore = 0, now+min(10+(now-l.failing)/16, longest)
	for _, a := range q.Asks {
		l.scheduleBy(l.budgetOf(id{a.Policy, a.Key}, now), now)
	}
	for _, u := range q.Uses {
		l.Pushed(u.Policy, u.Key)
	}
	if g, ok := errors.AsType[*fsm.GenerationError](why); ok && g.Current > q.Generation && g.Current <= fsm.MaxGeneration {
		return l.startOver(g.Current)
	}
	if errors.Is(why, fsm.ErrDestroyed) {
		if err := l.raiseDestroyedAlarm(); err != nil {
			return err
		}
	}
	// A parent that refuses a region with a session no longer withholds that region's minimums.
	replaced := errors.Is(why, fsm.ErrRegion) && q.Session != 0
	if replaced || errors.Is(why, fsm.ErrSession) || errors.Is(why, fsm.ErrReplaced) || errors.Is(why, ErrDisagree) {
		return l.startOver(0)
	}
	var p region.ParentState
	if l.log.Query(func(m *fsm.Machine) { p = m.Parent() }); now-l.failing < patience || p.Unreachable || p.Owner == "" {
		return nil
	}
	return l.log.Commit(fsm.Unlink{Lost: fsm.LostContact})
}

// raiseDestroyedAlarm raises fsm.AlarmDestroyed unless it is in force.
func (l *Leader) raiseDestroyedAlarm() error {
	raised := false
	l.log.Query(func(m *fsm.Machine) { raised = m.HasAlarm(fsm.AlarmDestroyed) })
	if raised {
		return nil
	}
	return l.log.Commit(fsm.Alarm{Kind: fsm.AlarmDestroyed, Detail: "the parent has declared this region destroyed and refuses it; " +
		"limits with a reserve may have been exceeded; run tkcoord regions for the next steps"})
}

// startOver makes the region a new holder at its parent, which holds nothing. generation is the
// parent's new generation if the parent was recovered, and 0 otherwise.
func (l *Leader) startOver(generation uint64) error {
	clear(l.budgets)
	l.schedule.Clear()
	l.acks, l.askAt, l.local = nil, 0, localReporter{}
	return l.log.Commit(fsm.Unlink{Lost: fsm.LostSession, Incarnation: l.draw(), Generation: generation})
}

// maxRefused bounds the number of refusals that a Leader remembers.
const maxRefused = 1 << 16

// refuse remembers that the parent has no room for a key, so that requests for the key fail and do
// not wait. It ignores all errors except fsm.ErrExhausted.
func (l *Leader) refuse(x id, err error, now clock.Millis) {
	if !errors.Is(err, fsm.ErrExhausted) {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.refused) >= maxRefused {
		clear(l.refused)
	}
	l.refused[x] = refusal{fmt.Errorf("at the parent: %w", err), now + refusedFor}
}

// Await implements wire.Asker. It returns how long a request that waits for the parent should pause
// before it is retried, or the error with which the parent has recently refused the key.
func (l *Leader) Await(policy, key string) (time.Duration, error) {
	now := l.log.Now()
	l.mu.Lock()
	defer l.mu.Unlock()
	if r := l.refused[id{policy, key}]; now < r.until {
		return 0, r.err
	}
	wait := l.trip
	if l.sentAt != 0 {
		wait -= now - l.sentAt
	}
	if wait <= 0 { // the reply is late
		wait = min(max(-wait/4, l.trip/8), 50)
	}
	return time.Duration(wait+2) * time.Millisecond, nil
}

// RoundTrip returns the average time from sending a request until its reply is committed. It is 0
// before the first reply.
func (l *Leader) RoundTrip() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return time.Duration(l.trip) * time.Millisecond
}
