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

// A Log is the region's own cluster, at its leader.
type Log interface {
	// Query calls f with the state, which has all that Commit has returned. f only reads.
	Query(f func(*fsm.Machine))
	// Commit puts a valid command through the log. It fails if that is refused, or the term has ended.
	Commit(fsm.Command) error
	// Now reads the cluster clock.
	Now() clock.Millis
}

// Times of a leader, in ms.
const (
	// A region asks at least so often, which renews all its escrows. It asks more often if the root's
	// leases are short.
	longestBeat, shortestBeat clock.Millis = 2000, 100
	// patience is for how long the parent may not answer before it counts as away. An election there
	// is shorter.
	patience clock.Millis = 2000
	// refusedFor is for how long the parent's refusal of a key is repeated.
	refusedFor clock.Millis = 1000
	// The longest pause before a failed exchange is repeated. It is longer after a refusal, because
	// each refused exchange costs the parent a log entry and only an operator can end the refusal.
	maxRetryPause, maxRefusedPause clock.Millis = 250, 1000
)

// A Leader speaks for a region during one term. Its owner calls Next, sends the question, and calls Heard or
// Failed before the next one. Only Await and RoundTrip may be called at the same time as other methods.
type Leader struct {
	name string
	term uint64
	log  Log
	draw func() uint64 // a random number other than 0

	budgets  map[id]*budget
	schedule deadline.Heap[clock.Millis, *budget] // the budgets, by the time of their next review
	ceilings map[id]*ceiling
	usesDue  clock.Millis
	acks     []string // policies whose handovers wait for an acknowledgement

	local localReporter

	seq                 uint64
	beat                clock.Millis
	askAt, notBefore    clock.Millis // when to ask without a reason, and the end of the pause after a failure
	heardAt, failing    clock.Millis // the newest answer, and the first failure since; 0 for none
	lastTrip, leastTrip clock.Millis
	offered             uint64 // version of the parent's policies

	mu      sync.Mutex   // guards writes of the rest, and reads by other goroutines
	trip    clock.Millis // from a question until its answer is in the log, on average
	sentAt  clock.Millis // of the question under way, 0 for none
	refused map[id]refusal
}

type refusal struct {
	err   error
	until clock.Millis
}

// NewLeader returns the leader of the region with this name. draw returns random numbers other than 0.
func NewLeader(name string, term uint64, log Log, draw func() uint64) *Leader {
	return &Leader{
		name: name, term: term, log: log, draw: draw, beat: longestBeat,
		budgets: make(map[id]*budget), ceilings: make(map[id]*ceiling), refused: make(map[id]refusal),
	}
}

// Drawn notes the draws of a log entry.
func (l *Leader) Drawn(now clock.Millis, draws []fsm.Draw) {
	for i := range draws {
		if d := &draws[i]; d.Use != nil {
			l.used(d)
		} else {
			l.drawn(now, d)
		}
	}
}

// Prompt makes the region ask soon.
func (l *Leader) Prompt() { l.askAt = 0 }

// Next returns the question to send now. If there is none, it returns when to call it again, unless there
// are draws before. An error is that of Commit.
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
		err = l.log.Commit(back) // if it fails, the question does not report it
	}
	now = l.log.Now() // NB: before the question is sent. A later reading would lend the time of the trip.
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

// Heard puts the answer to a question into the log. The argument to is the holder that the answer is
// addressed to. After an error call Failed.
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

// timed notes how long a question took.
func (l *Leader) timed(trip clock.Millis) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if trip = min(max(trip, 1), patience); l.trip == 0 || trip < l.trip/2 { // the first ones also open connections
		l.trip, l.leastTrip = trip, trip
	}
	l.trip, l.lastTrip, l.leastTrip, l.sentAt = (3*l.trip+min(trip, 2*l.trip+2)+2)/4, trip, min(l.leastTrip+1, trip), 0
}

// Failed handles a question without an answer. why may be an error of the parent's state machine. The
// result is that of Commit.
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
	replaced := errors.Is(why, fsm.ErrRegion) && q.Session != 0 // the parent no longer holds its reserves back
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

// startOver makes the region a new holder.
func (l *Leader) startOver(generation uint64) error {
	clear(l.budgets)
	l.schedule.Clear()
	l.acks, l.askAt, l.local = nil, 0, localReporter{}
	return l.log.Commit(fsm.Unlink{Lost: fsm.LostSession, Incarnation: l.draw(), Generation: generation})
}

// maxRefused bounds the refusals that are remembered.
const maxRefused = 1 << 16

// refuse remembers that the parent has no room for a key, so that nobody waits for it.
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

// Await implements wire.Asker.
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
	if wait <= 0 { // the answer is late
		wait = min(max(-wait/4, l.trip/8), 50)
	}
	return time.Duration(wait+2) * time.Millisecond, nil
}

// RoundTrip returns how long it takes on average until the answer to a question is in the log; 0 before
// the first one.
func (l *Leader) RoundTrip() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return time.Duration(l.trip) * time.Millisecond
}
