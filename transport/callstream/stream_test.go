package callstream

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/transport"
)

// oneRequest is a window of one request, behind which a test can collect the calls of a batch.
var oneRequest = Options{MaxRequestsInFlight: 1}

// Calls that arrive while the window is full are collected into the next request, and every reply
// reaches its own caller.
func TestCallsAccumulateBehindTheWindow(t *testing.T) {
	withLink(t, Options{MaxRequestsInFlight: 2}, func(t *testing.T, l *link) {
		var calls []*Call
		for _, request := range []string{"first", "second", "", "a", "bb", "ccc"} {
			calls = append(calls, l.send(newCall(request)))
		}
		first, second := l.nextBatch(), l.nextBatch()
		l.expectNoBatch("with a full window")
		second.finish()
		third := l.nextBatch()
		if len(third.Calls) != 4 {
			t.Fatalf("the third request has %d calls, want 4", len(third.Calls))
		}
		third.finish()
		first.finish()
		for _, c := range calls {
			expectResult(t, c, nil)
		}
	})
}

// A request keeps its place in the window until its last call is answered.
func TestCallsAreAnsweredSinglyAndInAnyOrder(t *testing.T) {
	withLink(t, oneRequest, func(t *testing.T, l *link) {
		a, b, c := newCall("a"), newCall("b"), newCall("c")
		batch := l.sendTogether(a, b, c)
		l.send(newCall("later"))
		batch.echo(2)
		expectResult(t, c, nil)
		if isDone(a) || isDone(b) {
			t.Error("a call without a reply is done")
		}
		batch.Refuse(0, new(tkcoordv1.Reply))
		batch.echo()
		expectResult(t, a, ErrRefused)
		l.expectNoBatch("before the last reply")
		batch.echo(1)
		expectResult(t, b, nil)
		l.nextBatch()
	})
}

// After a response to many callers, the next request waits until they have called again, or MaxGather has passed.
func TestRequestWaitsForAnsweredCallers(t *testing.T) {
	withLink(t, Options{MaxRequestsInFlight: 1, MaxGather: time.Millisecond}, func(t *testing.T, l *link) {
		patient := func() *Call {
			c := newCall("")
			c.MayWait = true
			return c
		}
		calls := make([]*Call, transport.MinGatheredCallers)
		for i := range calls {
			calls[i] = patient()
		}
		batch := l.sendTogether(calls...)
		time.Sleep(5 * time.Millisecond)
		batch.finish()
		for range calls {
			l.expectNoBatch("before the last caller is back")
			l.send(patient())
		}
		batch = l.nextBatch()
		time.Sleep(5 * time.Millisecond)
		batch.finish()
		l.send(patient())
		l.expectNoBatch("before MaxGather has passed")
		time.Sleep(time.Millisecond)
		synctest.Wait()
		l.nextBatch()
	})
}

// When a stream breaks, the calls that were sent have an unknown outcome, and the queued calls are
// known not to have been executed.
func TestStreamBreaks(t *testing.T) {
	withLink(t, oneRequest, func(t *testing.T, l *link) {
		sent, queued, broken := l.send(newCall("sent")), l.send(newCall("queued")), l.stream()
		l.nextBatch()
		l.cut()
		synctest.Wait()
		expectResult(t, sent, transport.ErrOutcomeUnknown)
		expectResult(t, queued, ErrNotExecuted)
		if err := broken.Send(newCall("late")); !errors.Is(err, ErrNotExecuted) || !broken.HasFailed(time.Hour) {
			t.Errorf("the broken stream takes a call with the error %v, or has not failed", err)
		}
		again := l.send(newCall("on a new stream"))
		l.nextBatch().finish()
		expectResult(t, again, nil)
	})
}

// A caller that leaves learns whether its call was sent. A call that was not is never sent.
func TestCallsLeaveWithTheirCallers(t *testing.T) {
	withLink(t, oneRequest, func(t *testing.T, l *link) {
		answered := l.send(newCall("answered"))
		l.nextBatch().finish()
		sent, queued := l.send(newCall("sent")), l.send(newCall("queued"))
		batch := l.nextBatch()
		if sent.Withdraw() {
			t.Error("a call in flight was withdrawn")
		}
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		for c, want := range map[*Call]error{answered: nil, sent: transport.ErrOutcomeUnknown, queued: ErrNotExecuted} {
			if _, err := c.Await(ctx); !errors.Is(err, want) {
				t.Errorf("the call %q: %v, want %v", c.Message.Request, err, want)
			}
		}
		expectResult(t, queued, ErrNotExecuted)
		batch.finish()
		l.expectNoBatch("after the only queued call was withdrawn")
	})
}

func TestSilentReceiverCountsAsFailed(t *testing.T) {
	withLink(t, Options{}, func(t *testing.T, l *link) {
		const patience = 500 * time.Millisecond
		expect := func(when string, want bool) {
			t.Helper()
			if got := l.stream().HasFailed(patience); got != want {
				t.Errorf("%s, HasFailed returns %t", when, got)
			}
		}
		expect("before the first call", false)
		l.send(newCall("a"))
		time.Sleep(patience)
		l.send(newCall("b"))
		expect("within the patience", false)
		time.Sleep(time.Millisecond)
		expect("after the patience", true)
		l.nextBatch().finish()
		expect("after a reply", false)
	})
}

func TestFloodLeavesRoomForOtherPolicies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		opts := Options{MaxCalls: 256, MaxBytes: 64 << 10, MaxCallsInFlight: 1 << 14, MaxQueuedCalls: 1 << 16}
		s, queued := newStream(opts), 0
		send := func(policy string, position int) error {
			return s.Send(&Call{
				Policy: policy, Message: &tkcoordv1.Call{Position: uint32(position)},
				RoundTrip: 150 * time.Millisecond, Deadline: time.Now().Add(time.Second),
			})
		}
		next := func() *tkcoordv1.ForwardRequest {
			req, _ := s.nextRequest()
			return req
		}
		for send("flood", queued) == nil {
			queued++
		}
		if err := send("victim", 0); err != nil || queued != opts.MaxQueuedCalls/2 {
			t.Fatalf("the flood queued %d calls, and the victim got %v", queued, err)
		}
		first, second := next(), next()
		if len(first.Calls) != opts.MaxCalls || second.Policy != "victim" || second.Calls[0].TimeoutMs != 775 {
			t.Errorf("after %d calls of the flood comes %v, want the victim's call with 775 ms", len(first.Calls), second)
		}
		sent := len(first.Calls)
		for req := next(); req != nil; req = next() {
			if got := int(req.Calls[0].Call.Position); got != sent {
				t.Fatalf("call %d is sent in place of call %d", got, sent)
			}
			sent += len(req.Calls)
		}
		if err := send("victim", 1); err != nil || sent != opts.MaxCallsInFlight/2 || next().GetPolicy() != "victim" {
			t.Errorf("the flood has %d calls in flight, and the victim's next call (%v) is not sent", sent, err)
		}

		// The calls whose replies would be late are shed when their turn comes.
		time.Sleep(900 * time.Millisecond)
		for _, c := range first.Calls {
			s.deliverReplies([]*tkcoordv1.ForwardedReply{{Id: c.Id, Reply: &tkcoordv1.Reply{}}})
		}
		if req := next(); req != nil || s.queue.Len() > 0 {
			t.Errorf("%d late calls are sent, and %d stay queued", len(req.GetCalls()), s.queue.Len())
		}
	})
}
