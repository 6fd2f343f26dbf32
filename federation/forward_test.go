package federation

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/transport"
)

func queuedCall(policy string, position int) *forwardedCall {
	return &forwardedCall{
		policy: policy, call: &tkcoordv1.Call{Position: uint32(position)}, roundTrip: 150 * time.Millisecond,
		queuedAt: time.Now(), deadline: time.Now().Add(time.Second), done: make(chan struct{}),
	}
}

func TestFloodLeavesRoomForOtherPolicies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, queued := newCallStream(nil), 0
		for s.enqueue(queuedCall("flood", queued)) == nil {
			queued++
		}
		if err := s.enqueue(queuedCall("victim", 0)); err != nil || queued != maxQueuedCalls/2 {
			t.Fatalf("the flood queued %d calls, and the victim got %v", queued, err)
		}
		first, second := s.nextRequest(), s.nextRequest()
		if len(first.Calls) != wire.MaxForwardedCalls || second.Policy != "victim" || second.Calls[0].TimeoutMs != 775 {
			t.Errorf("after %d calls of the flood comes %v, want the victim's call with 775 ms", len(first.Calls), second)
		}
		sent := len(first.Calls)
		for req := s.nextRequest(); req != nil; req = s.nextRequest() {
			if got := int(req.Calls[0].Call.Position); got != sent {
				t.Fatalf("call %d is sent in place of call %d", got, sent)
			}
			sent += len(req.Calls)
		}
		if err := s.enqueue(queuedCall("victim", 1)); err != nil || sent != maxCallsInFlight/2 || s.nextRequest().GetPolicy() != "victim" {
			t.Errorf("the flood has %d calls in flight, and the victim's next call (%v) is not sent", sent, err)
		}

		// The calls whose replies would be late are shed when their turn comes.
		time.Sleep(900 * time.Millisecond)
		for _, c := range first.Calls {
			s.deliverReplies([]*tkcoordv1.ForwardedReply{{Id: c.Id, Reply: &tkcoordv1.Reply{}}})
		}
		if req := s.nextRequest(); len(req.GetCalls()) > 0 || s.queue.size > 0 {
			t.Errorf("%d late calls are sent, and %d stay queued", len(req.GetCalls()), s.queue.size)
		}
	})
}

func TestCallsLeaveWithTheirCallers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, results := newCallStream(nil), make(chan error)
		var backlog callBacklog
		start := func() context.CancelFunc {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			go func() {
				defer backlog.remove(backlog.add())
				_, err := s.send(ctx, queuedCall("p", 0))
				results <- err
			}()
			time.Sleep(100 * time.Millisecond)
			return cancel
		}
		cancelSent := start()
		id := s.nextRequest().Calls[0].Id
		cancelQueued := start()
		if got, want := backlog.describe(), (Backlog{2, 200 * time.Millisecond}); got != want {
			t.Errorf("the backlog is %+v, want %+v", got, want)
		}
		if s.hasFailed(0) {
			t.Error("the node counts as failed after 100 ms without a reply")
		}
		cancelQueued()
		if err := <-results; !errors.Is(err, errNotExecuted) {
			t.Errorf("the queued call: %v, want %v", err, errNotExecuted)
		}
		cancelSent()
		if err := <-results; !errors.Is(err, transport.ErrOutcomeUnknown) {
			t.Errorf("the call in flight: %v, want %v", err, transport.ErrOutcomeUnknown)
		}
		time.Sleep(maxSilence)
		if !s.hasFailed(0) {
			t.Error("a silent node does not count as failed")
		}
		if req := s.nextRequest(); len(req.Calls) > 0 || !slices.Equal(req.Canceled, []uint64{id}) || backlog.describe() != (Backlog{}) {
			t.Errorf("the next request is %v, want only the cancellation of call %d", req, id)
		}
	})
}
