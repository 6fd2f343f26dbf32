package server_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A manualHolder has leased the whole limit of the key "k" of the policy "cached", and answers a
// recall only when its test says so.
type manualHolder struct {
	t       *denialTest
	client  tkcoordv1.EdgeClient
	seq     uint64
	window  int64
	notices chan *tkcoordv1.RecallNotice
}

func newManualHolder(t *denialTest) *manualHolder {
	h := &manualHolder{t: t, client: tkcoordv1.NewEdgeClient(t.cluster.Conn()), notices: make(chan *tkcoordv1.RecallNotice, 16)}
	watch, err := h.client.Watch(t.Context(), &tkcoordv1.WatchRequest{EdgeId: "manual"})
	if err != nil {
		t.Fatal(err)
	}
	if first, err := watch.Recv(); err != nil || !first.RecallsMissed {
		t.Fatalf("the first message of Watch is %v, %v; want recalls_missed", first, err)
	}
	go func() { // The goroutine ends with the test's context.
		for m, err := watch.Recv(); err == nil; m, err = watch.Recv() {
			for _, notice := range m.Recalls {
				h.notices <- notice
			}
		}
	}()
	if res := h.exchange(&tkcoordv1.LeaseRequest{Need: 10, Want: 10}); res.Granted != 10 {
		t.Fatalf("the holder got %v, want 10 credits", res)
	}
	return h
}

func (h *manualHolder) exchange(req *tkcoordv1.LeaseRequest) *tkcoordv1.LeaseResponse {
	h.seq++
	req.Policy, req.Key, req.WindowStartMs = "cached", "k", h.window
	res, err := h.client.Exchange(h.t.Context(), &tkcoordv1.ExchangeRequest{
		EdgeId: "manual", Incarnation: 1, Seq: h.seq, LeaseRequests: []*tkcoordv1.LeaseRequest{req},
	})
	if err != nil {
		h.t.Fatal(err)
	}
	h.window = res.LeaseResponses[0].WindowStartMs
	return res.LeaseResponses[0]
}

// spendInBackground starts a request of cost 1, and returns when the request waits or is decided.
func (t *denialTest) spendInBackground() <-chan *throttlekitv1.Decision {
	done := make(chan *throttlekitv1.Decision, 1)
	go func() {
		d, err := t.spender(t.Context(), t.client, "cached", 1)
		if err != nil {
			t.Error(err)
		}
		done <- d
	}()
	time.Sleep(20 * time.Millisecond)
	synctest.Wait()
	return done
}

// Requests that find all credits leased wait without writing to the log, and get the returned credits
// in order of arrival.
func TestRequestsWaitForARecall(t *testing.T) {
	t.Parallel()
	for name, spend := range map[string]spender{"Check": spendByCheck, "stack": spendByStack, "CheckMany": spendByCheckMany} {
		t.Run(name, func(t *testing.T) { runDenialTest(t, limitsOfTen["fixedWindow"], spend, testRequestsWaitForARecall) })
	}
}

func testRequestsWaitForARecall(t *denialTest) {
	holder := newManualHolder(t)
	var waiting []<-chan *throttlekitv1.Decision
	for range 5 {
		waiting = append(waiting, t.spendInBackground())
	}
	if notice := <-holder.notices; notice.Key != "k" || !notice.ReturnCredits || len(holder.notices) > 0 {
		t.Errorf("the holder got the notice %v and %d more, want one recall of its credits", notice, len(holder.notices))
	}
	if n := t.entriesDuring(func() { time.Sleep(300 * time.Millisecond) }); n > 1 {
		t.Errorf("waiting wrote %d entries", n)
	}
	begin := time.Now()
	holder.exchange(&tkcoordv1.LeaseRequest{Used: 7, Returned: 3})
	var reasons []throttlekitv1.Reason
	for _, done := range waiting {
		reasons = append(reasons, (<-done).GetReason())
	}
	limit := throttlekitv1.Reason_REASON_LIMIT
	if want := []throttlekitv1.Reason{0, 0, 0, limit, limit}; !slices.Equal(reasons, want) {
		t.Errorf("the requests got the reasons %v, want %v", reasons, want)
	}
	if took := time.Since(begin); took > 100*time.Millisecond {
		t.Errorf("the requests were decided %v after the holder had answered", took)
	}
}

// A debit waits for a recall in the same way, and so does a tenant's request.
func TestSharedBudgetsWaitForARecall(t *testing.T) {
	t.Parallel()
	for kind, spend := range map[string]spender{"tokenBudget": spendByDebit, "fairEscrow": spendByCheck} {
		t.Run(kind, func(t *testing.T) {
			runDenialTest(t, limitsOfTen[kind], spend, func(t *denialTest) {
				holder := newManualHolder(t)
				done := t.spendInBackground()
				<-holder.notices
				holder.exchange(&tkcoordv1.LeaseRequest{Used: 7, Returned: 3})
				begin := time.Now()
				if d := <-done; !d.GetAllowed() || d.TrueRemaining() != 2 || time.Since(begin) > 100*time.Millisecond {
					t.Errorf("after %v the request got %v, want an admission with 2 remaining", time.Since(begin), d)
				}
			})
		})
	}
}

// A request with a short deadline gets its denial in time. The recall continues, and no cache repeats
// the denial once the credits are back.
func TestRequestThatCannotWait(t *testing.T) {
	t.Parallel()
	runDenialTest(t, limitsOfTen["fixedWindow"], spendByCheck, func(t *denialTest) {
		holder := newManualHolder(t)
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
		defer cancel()
		d, err := spendByCheck(ctx, t.client, "cached", 1)
		if err != nil || d.Reason != throttlekitv1.Reason_REASON_LEASED_ELSEWHERE {
			t.Fatalf("got %v, %v; want the reason LEASED_ELSEWHERE", d, err)
		}
		<-holder.notices
		holder.exchange(&tkcoordv1.LeaseRequest{Returned: 10})
		if d := t.spend("cached", 1); !d.Allowed {
			t.Errorf("after the recall: got %v, want an admission", d)
		}
	})
}

// Only the first request waits for a holder that does not answer.
func TestSilentHolderIsWaitedForOnce(t *testing.T) {
	t.Parallel()
	runDenialTest(t, limitsOfTen["fixedWindow"], spendByCheck, func(t *denialTest) {
		newManualHolder(t)
		for i, wantWait := range []bool{true, false, false} {
			begin := time.Now()
			d := t.spend("cached", 1)
			waited := time.Since(begin) >= time.Second
			if d.Reason != throttlekitv1.Reason_REASON_LEASED_ELSEWHERE || waited != wantWait || d.TrueRetryAfterMs() > 5000 {
				t.Errorf("request %d got %v after %v", i, d, time.Since(begin))
			}
			time.Sleep(2 * time.Second)
		}
	})
}

// If one key of a CheckMany cannot wait for its recall, the other keys are still decided, and charged once.
func TestOtherKeysOfARequestThatCannotWait(t *testing.T) {
	t.Parallel()
	runDenialTest(t, limitsOfTen["fixedWindow"], spendByCheck, func(t *denialTest) {
		newManualHolder(t)
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		res, err := t.client.CheckMany(ctx, &throttlekitv1.CheckManyRequest{Policy: "cached", Keys: []string{"a", "k", "b"}})
		if err != nil {
			t.Fatal(err)
		}
		d := res.Decisions
		if !d[0].Allowed || d[0].Remaining != 9 || d[1].Reason != throttlekitv1.Reason_REASON_LEASED_ELSEWHERE || !d[2].Allowed {
			t.Errorf("got %v, want only the second key to be denied", d)
		}
	})
}
