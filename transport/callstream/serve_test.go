package callstream

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/transport"
)

// A cancellation needs no place in the window. It ends a context only when all calls that share the
// context are canceled.
func TestCancellationPassesFullWindow(t *testing.T) {
	withLink(t, oneRequest, func(t *testing.T, l *link) {
		calls := []*Call{newCall("a"), newCall("b"), newCall("c"), newCall("d")}
		batch := l.sendTogether(calls...)
		l.send(newCall("queued"))
		single, releaseSingle := batch.ContextOf(0)
		defer releaseSingle()
		pair, releasePair := batch.ContextOf(1, 2)
		defer releasePair()
		// cancel cancels a call, and checks which of single, pair and the batch's context have ended.
		cancel := func(index int, want ...bool) {
			t.Helper()
			if batch.IsCanceled(index) {
				t.Errorf("call %d counts as canceled too early", index)
			}
			for range 2 { // A repeated cancellation must not count for another call.
				_, _ = calls[index].Abandon(context.Canceled)
			}
			synctest.Wait()
			got := []bool{single.Err() != nil, pair.Err() != nil, batch.Context().Err() != nil}
			if !batch.IsCanceled(index) || !slices.Equal(got, want) {
				t.Errorf("after call %d (canceled: %t), the contexts have ended: %v, want %v", index, batch.IsCanceled(index), got, want)
			}
		}
		cancel(0, true, false, false)
		cancel(3, true, false, false)
		late, releaseLate := batch.ContextOf(3)
		defer releaseLate()
		if late.Err() == nil {
			t.Error("the context of a call that was canceled earlier has not ended")
		}
		cancel(1, true, false, false)
		cancel(2, true, true, true)
		l.expectNoBatch("before the canceled calls have replies")
		batch.finish()
		l.nextBatch()
	})
}

func TestEachCallHasItsTimeout(t *testing.T) {
	withLink(t, oneRequest, func(t *testing.T, l *link) {
		short, long := newCall("short"), newCall("long")
		long.Deadline = time.Now().Add(time.Hour)
		batch := l.sendTogether(short, long)
		own, release := batch.ContextOf(0)
		defer release()
		for ctx, want := range map[context.Context]time.Duration{own: time.Second, batch.Context(): MaxTimeout} {
			if deadline, _ := ctx.Deadline(); time.Until(deadline) != want {
				t.Errorf("a context ends after %v, want %v", time.Until(deadline), want)
			}
		}
	})
}

// A receiver that shuts down replies to the calls that it has started and then closes the stream
// gracefully. The other calls may be retried at another node.
func TestStreamEndsGracefully(t *testing.T) {
	withLink(t, Options{}, func(t *testing.T, l *link) {
		started := l.send(newCall("started"))
		close(l.drain)
		synctest.Wait()
		late := l.send(newCall("late"))
		l.nextBatch().finish()
		expectResult(t, started, nil)
		expectResult(t, late, ErrNotExecuted)
		l.expectNoBatch("after the drain")
	})
}

func TestLostReplyLeavesOutcomeUnknown(t *testing.T) {
	withLink(t, Options{}, func(t *testing.T, l *link) {
		l.sendErr = errors.New("the reply is lost")
		executed := l.send(newCall("executed"))
		close(l.drain)
		l.nextBatch().finish()
		expectResult(t, executed, transport.ErrOutcomeUnknown)
	})
}

func TestReceiverBoundsRequestsInProgress(t *testing.T) {
	withLink(t, Options{}, func(_ *testing.T, l *link) {
		l.receiver.MaxRequests = 2
		for range 3 {
			l.send(newCall(""))
		}
		first, _ := l.nextBatch(), l.nextBatch()
		l.expectNoBatch("with two requests in progress")
		first.finish()
		l.nextBatch()
	})
}

func TestOversizedRequestEndsTheStream(t *testing.T) {
	withLink(t, oneRequest, func(t *testing.T, l *link) {
		l.receiver.MaxCalls = 1
		_, a, _ := l.send(newCall("first")), l.send(newCall("a")), l.send(newCall("b"))
		l.nextBatch().finish()
		l.expectNoBatch("with too many calls")
		expectResult(t, a, transport.ErrOutcomeUnknown)
	})
}

// Replies that are ready at the same time may be larger than a response.
func TestLargeRepliesDoNotBreakTheStream(t *testing.T) {
	withLink(t, oneRequest, func(t *testing.T, l *link) {
		reply := &tkcoordv1.Reply{Response: make([]byte, 1<<20)}
		calls := make([]*Call, maxResponseBytes/len(reply.Response)+1)
		for i := range calls {
			calls[i] = newCall("")
		}
		batch := l.sendTogether(calls...)
		for i := range calls {
			batch.Answer(i, reply)
		}
		batch.Flush()
		for _, c := range calls {
			if _, err := c.Await(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
	})
}
