package linger

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

func TestCallOutlastsItsCallerByTheGrace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const timeout, grace = time.Second, 3 * time.Second
		start, ended := time.Now(), make(chan time.Duration)
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		_, err := Call(ctx, grace, func(ctx context.Context) (int, error) {
			if deadline, _ := ctx.Deadline(); deadline.Sub(start) != timeout {
				t.Errorf("the call has the deadline %v, want that of its caller", deadline)
			}
			<-ctx.Done()
			if deadline, hasDeadline := ctx.Deadline(); hasDeadline {
				t.Errorf("the call still has the past deadline %v", deadline)
			}
			ended <- time.Since(start)
			return 0, ctx.Err()
		})
		if waited := time.Since(start); !errors.Is(err, context.DeadlineExceeded) || waited != timeout {
			t.Errorf("the caller has got %v after %v", err, waited)
		}
		if after := <-ended; after != timeout+grace {
			t.Errorf("the call has ended after %v, want %v", after, timeout+grace)
		}
	})
}

func TestCallSendsNothingForACallerThatHasLeft(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := Call(ctx, time.Second, func(context.Context) (int, error) { panic("the call was sent") })
	if !errors.Is(err, context.Canceled) {
		t.Errorf("got %v", err)
	}
}
