package queue

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
)

// These tests check what a Table promises its node. Package acceptance checks how whole clusters serve waiting requests.

// A leader plays the node of a Table, with a state machine in place of a log. Its policy "p" admits one unit each second.
type leader struct {
	decide.Catalog
	t       *testing.T
	table   *Table
	policy  policy.Policy
	changes transport.KeyChangeLog
	// commitTime is how long Config.Propose takes.
	commitTime time.Duration

	mu      sync.Mutex // guards the fields below
	machine *fsm.Machine
	// outcomes has the arguments of Config.Waited.
	outcomes []string
}

// runLeader calls test with a leader whose only key is exhausted, and that has room for two waiters.
func runLeader(t *testing.T, test func(*leader)) {
	synctest.Test(t, func(t *testing.T) {
		file, err := policy.Parse("test", []byte("version: 2\npolicies: {p: {strategy: gcra, limit: 1, period: 1s, burst: 1}}"))
		if err != nil {
			t.Fatal(err)
		}
		l := &leader{t: t, policy: file.Policies[0], machine: fsm.NewUnreplicated()}
		l.apply(fsm.Bootstrap{ClusterID: "test", Secret: fsm.Secret{1}, Settings: fsm.DefaultSettings(), Policies: file.Policies})
		l.apply(fsm.NewCheck("p", 1, "k"))
		waiters := capacity.NewMonitor(slog.New(slog.DiscardHandler)).NewPool("waiters", 2)
		l.table = New(Config{Replica: l, Catalog: l, Now: now, Waiters: waiters, Propose: l.propose, Waited: l.recordWait})
		go l.table.Run(t.Context())
		test(l)
	})
}

func now() clock.Millis { return clock.Millis(time.Now().UnixMilli()) }

func (l *leader) Find(string) decide.Policy           { return decide.Policy{Policy: &l.policy} }
func (l *leader) Notice() *transport.Notice           { return &transport.Notice{} }
func (l *leader) Changed() <-chan struct{}            { return nil }
func (l *leader) KeyChanges() *transport.KeyChangeLog { return &l.changes }

func (l *leader) Query(read func(*fsm.Machine)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	read(l.machine)
}

func (l *leader) recordWait(_, outcome string, _ time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.outcomes = append(l.outcomes, outcome)
}

func (l *leader) apply(c fsm.Command) decide.Result {
	l.mu.Lock()
	defer l.mu.Unlock()
	var batch fsm.Batch
	batch.Add(c)
	out, err := l.machine.Apply(l.machine.Index()+1, batch.Finish(now(), 1), true)
	if err != nil || out.Results[0].Err != nil {
		l.t.Fatalf("%+v: %+v, %v", c, out, err)
	}
	return decide.ResultOf(&out.Results[0], l.machine.Index(), now())
}

func (l *leader) propose(_ context.Context, turns []*Request) {
	time.Sleep(l.commitTime)
	for _, c := range turns {
		c.Result = l.apply(c.Charge)
	}
}

// newRequest returns a call for one unit. arrival is 0 for the first call of a request.
func newRequest(arrival int64) *Request {
	end := time.Now().Add(5 * time.Second)
	return &Request{Charge: fsm.NewCheck("p", 1, "k"), Queueing: &decide.Queueing{Deadline: end, PollEnd: end, Arrival: arrival}}
}

// send makes an ordinary call, and returns c with its outcome.
func (l *leader) send(c *Request) *Request {
	if !l.table.AnswerWithoutLog(c) {
		c.Result = l.apply(c.Charge)
		l.table.RecordOutcome(c)
	}
	return c
}

// enqueue sends a new request that must get a place, and returns its stamp.
func (l *leader) enqueue() int64 {
	l.t.Helper()
	c := l.send(newRequest(0))
	if c.Err != nil || !c.Result.Turn.IsQueued {
		l.t.Fatalf("got %+v, %v; want a place", c.Result, c.Err)
	}
	return c.Result.Turn.Arrival
}

func (l *leader) wantState(waiting int64, outcomes ...string) {
	l.t.Helper()
	synctest.Wait()
	if got := l.table.CountWaiting("p", "k"); got != waiting || !slices.Equal(l.outcomes, outcomes) {
		l.t.Errorf("%d requests wait after the outcomes %q, want %d after %q", got, l.outcomes, waiting, outcomes)
	}
}

func TestTurnsFollowTheOrderOfArrival(t *testing.T) {
	runLeader(t, func(l *leader) {
		start, arrivals := time.Now(), []int64{l.enqueue(), l.enqueue()}
		var polls sync.WaitGroup
		for i, arrival := range slices.Backward(arrivals) {
			polls.Go(func() {
				res, hasHadTurn, err := l.table.Poll(l.t.Context(), newRequest(arrival), nil)
				took := time.Since(start)
				if !hasHadTurn || err != nil || !res.Decisions[0].Allowed || took != time.Duration(i+1)*time.Second {
					l.t.Errorf("request %d: %+v, %t, %v after %v", i, res, hasHadTurn, err, took)
				}
			})
			synctest.Wait()
		}
		polls.Wait()
		l.wantState(0, waitAdmitted, waitAdmitted)
	})
}

func TestPlacesAreBoundedAndExpire(t *testing.T) {
	runLeader(t, func(l *leader) {
		first := l.enqueue()
		l.enqueue()
		if c := l.send(newRequest(0)); c.Err == nil {
			l.t.Errorf("a third request got %+v, want an error", c.Result)
		}
		l.wantState(2)
		time.Sleep(placeGrace)
		l.wantState(0)
		if _, hasHadTurn, _ := l.table.Poll(l.t.Context(), newRequest(first), nil); hasHadTurn {
			l.t.Error("a request without a place has had a turn")
		}
		l.enqueue()
	})
}

func TestWithdrawalEndsAnOpenPoll(t *testing.T) {
	runLeader(t, func(l *leader) {
		withdrawal := newRequest(l.enqueue())
		withdrawal.Queueing.Withdraws = true
		time.AfterFunc(time.Millisecond, func() { l.send(withdrawal) })
		res, hasHadTurn, err := l.table.Poll(l.t.Context(), newRequest(withdrawal.Queueing.Arrival), nil)
		if !hasHadTurn || err != nil || res.Decisions[0].Allowed {
			l.t.Errorf("got %+v, %t, %v; want a denial", res, hasHadTurn, err)
		}
		l.wantState(0, waitAbandoned)
	})
}

// The request's turn begins after 1 s, and is decided 100 ms later.
func TestCallerLeavesDuringAPoll(t *testing.T) {
	for _, tt := range []struct {
		leavesAfter time.Duration
		wantErr     error
		wantOutcome string
	}{
		{900 * time.Millisecond, nil, waitAbandoned},
		{1050 * time.Millisecond, transport.ErrOutcomeUnknown, waitAdmitted},
	} {
		runLeader(t, func(l *leader) {
			l.commitTime = 100 * time.Millisecond
			ctx, cancel := context.WithTimeout(l.t.Context(), tt.leavesAfter)
			defer cancel()
			_, hasHadTurn, err := l.table.Poll(ctx, newRequest(l.enqueue()), nil)
			if hasHadTurn != (tt.wantErr != nil) || !errors.Is(err, tt.wantErr) {
				l.t.Errorf("after %v: got %t, %v; want %v", tt.leavesAfter, hasHadTurn, err, tt.wantErr)
			}
			time.Sleep(time.Second)
			l.wantState(0, tt.wantOutcome)
		})
	}
}
