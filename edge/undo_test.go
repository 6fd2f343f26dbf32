package edge_test

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/server/servertest"
)

const undoPolicies = `
version: 2
policies:
  quota:   {limit: 1000, period: 1d}
  partner: {strategy: leakyBucket, limit: 2, period: 1s, maxDelay: 5s, windows: {day: {limit: 100, period: 1d}}}
`

var errConnectionLost = status.Error(codes.Unavailable, "the test has broken the connection")

// An undoTest has an edge of a real cluster, and controls the connection between them.
type undoTest struct {
	*testing.T
	edge  *edge.Edge
	quota *edge.Limiter
	// observer is a second edge, whose connection always works.
	observer *edge.Edge
	// While losesResponses is set, checks and reservations reach the cluster, but their responses are lost.
	losesResponses atomic.Bool
	// While losesUndos is set, undos do not reach the cluster.
	losesUndos atomic.Bool
	// While refusesAnn is set, the undos of the key ann fail as if its home were unreachable.
	refusesAnn atomic.Bool
	// undoAttempts counts the attempts of all undos.
	undoAttempts atomic.Int64
	// lateTurns is the number of further admissions whose responses are delayed.
	lateTurns atomic.Int64

	mu  sync.Mutex // guards log
	log strings.Builder
}

func runUndoTest(t *testing.T, fail edge.Fail, test func(*undoTest)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := servertest.NewCluster(t, undoPolicies)
		u, cfg := &undoTest{T: t, observer: cluster.NewEdge()}, cluster.EdgeConfig()
		cfg.Fail, cfg.Logger = fail, slog.New(slog.NewTextHandler(u, nil))
		cfg.DialOptions = append(cfg.DialOptions, grpc.WithUnaryInterceptor(u.interceptCall), grpc.WithStreamInterceptor(u.interceptStream))
		e, err := edge.Open(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer e.Abandon()
		u.edge, u.quota = e, e.Limiter("quota")
		test(u)
	})
}

func (t *undoTest) Write(line []byte) (int, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.log.Write(line)
}

func (t *undoTest) interceptCall(
	ctx context.Context, method string, req, res any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	if method == tkcoordv1.Charges_Undo_FullMethodName {
		t.undoAttempts.Add(1)
		if t.losesUndos.Load() {
			return errConnectionLost
		}
		if t.refusesAnn.Load() && req.(*tkcoordv1.UndoRequest).Charge.Parts[0].Key == "ann" {
			refusal := status.New(codes.FailedPrecondition, "the key's home does not answer")
			refusal, _ = refusal.WithDetails(&errdetails.ErrorInfo{Domain: reason.Domain, Reason: reason.HomeUnreachable})
			return refusal.Err()
		}
	}
	err := invoke(ctx, method, req, res, conn, opts...)
	charged, isCharge := res.(*tkcoordv1.ChargeResponse)
	if isCharge && t.losesResponses.Load() {
		return errConnectionLost
	}
	if charged.GetDecision().GetAllowed() && t.lateTurns.Add(-1) >= 0 {
		time.Sleep(2 * time.Second)
	}
	return err
}

func (t *undoTest) interceptStream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, conn, method, opts...)
	return lossyStream{stream, t}, err
}

type lossyStream struct {
	grpc.ClientStream
	test *undoTest
}

func (s lossyStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if _, isDecision := m.(*tkcoordv1.DecideResponse); isDecision && s.test.losesResponses.Load() {
		return errConnectionLost
	}
	return err
}

// wantUsed compares what the key ann has used or reserved of a policy's quota, which may be its window "day".
func (t *undoTest) wantUsed(policy string, want int64) {
	t.Helper()
	s, err := t.observer.Keys().Get(t.Context(), policy, "ann")
	if day, ok := s.Windows["day"]; ok {
		s = day
	}
	if got := s.Used + s.Reserved; err != nil || got != want {
		t.Errorf("%s: %d units are used (%v), want %d", policy, got, err, want)
	}
}

func (t *undoTest) wantLogged(text string, want int) {
	t.Helper()
	t.mu.Lock()
	defer t.mu.Unlock()
	if got := strings.Count(t.log.String(), text); got != want {
		t.Errorf("the log has %q %d times, want %d:\n%s", text, got, want, t.log.String())
	}
}

// failCheck serves a check with the cost 1, and then makes one with the cost 2 whose responses are lost. It returns the second result.
func (t *undoTest) failCheck(ctx context.Context) (edge.Decision, error) {
	t.Helper()
	if d, err := t.quota.Check(t.Context(), "ann", 1); err != nil || !d.Allowed {
		t.Fatalf("got %+v, %v", d, err)
	}
	t.losesResponses.Store(true)
	defer t.losesResponses.Store(false)
	return t.quota.Check(ctx, "ann", 2)
}

// failCheckWithoutUndo is like failCheck, but also loses the undo.
func (t *undoTest) failCheckWithoutUndo() {
	t.Helper()
	t.losesUndos.Store(true)
	if _, err := t.failCheck(t.Context()); !errors.Is(err, edge.ErrUnavailable) {
		t.Fatalf("got the error %v, want an outage", err)
	}
	t.wantUsed("quota", 3)
}

func TestFailedCheckIsUndoneAfterALongOutage(t *testing.T) {
	runUndoTest(t, edge.FailClosed, func(t *undoTest) {
		t.failCheckWithoutUndo()
		for range 9 { // These checks must not acknowledge the batch of the failed one.
			time.Sleep(time.Minute)
			t.quota.Allow(t.Context(), "bob", 1)
		}
		t.losesUndos.Store(false)
		time.Sleep(10 * time.Second)
		t.wantUsed("quota", 1)
		t.wantLogged("cannot undo", 0)
	})
}

// undoInBackground makes n checks of a key, and leaves their undos to the background.
func (t *undoTest) undoInBackground(key string, n int) {
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	for range n {
		check, err := t.quota.CheckUndoable(t.Context(), key, 1)
		if err != nil {
			t.Fatal(err)
		}
		_, _ = check.Undo(ended)
	}
}

// An overloaded cluster makes checks time out, and each of them needs an undo. If every undo were retried on a schedule of its own, the
// attempts would keep the cluster overloaded.
func TestBacklogOfUndosHasABoundedRateAndDelaysNoOtherUndo(t *testing.T) {
	runUndoTest(t, edge.FailClosed, func(t *undoTest) {
		const backlog, seconds, maxRate = 900, 30, 50
		t.refusesAnn.Store(true)
		t.undoInBackground("ann", backlog)
		time.Sleep(time.Second)
		t.undoAttempts.Store(0)
		time.Sleep(seconds * time.Second)
		if rate := t.undoAttempts.Load() / seconds; rate == 0 || rate > maxRate {
			t.Errorf("the edge has made %d attempts a second, want 1 to %d", rate, maxRate)
		}

		// The first of these undos needs a retry, and the second does not.
		t.losesUndos.Store(true)
		t.undoInBackground("bob", 1)
		time.Sleep(10 * time.Millisecond)
		t.losesUndos.Store(false)
		t.undoInBackground("bob", 1)
		time.Sleep(3 * time.Second)
		if s, err := t.observer.Keys().Get(t.Context(), "quota", "bob"); err != nil || s.Used != 0 {
			t.Errorf("behind the backlog, another key has used %d units (%v), want 0", s.Used, err)
		}

		t.wantUsed("quota", backlog)
		t.refusesAnn.Store(false)
		time.Sleep(10 * time.Second)
		t.wantUsed("quota", 0)
		t.wantLogged("cannot undo", 0)
	})
}

func TestCancelledCheckIsUndone(t *testing.T) {
	runUndoTest(t, edge.FailOpen, func(t *undoTest) {
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		if d, err := t.failCheck(ctx); d.Allowed || !errors.Is(err, context.DeadlineExceeded) {
			t.Fatalf("got %+v, %v", d, err)
		}
		time.Sleep(10 * time.Second)
		t.wantUsed("quota", 1)
	})
}

func TestCheckThatFailsOpenStaysCharged(t *testing.T) {
	runUndoTest(t, edge.FailOpen, func(t *undoTest) {
		if d, err := t.failCheck(t.Context()); !d.Allowed {
			t.Fatalf("got %+v, %v", d, err)
		}
		time.Sleep(time.Minute)
		t.wantUsed("quota", 3)
	})
}

func TestFailedReservationIsUndone(t *testing.T) {
	runUndoTest(t, edge.FailClosed, func(t *undoTest) {
		t.losesResponses.Store(true)
		t.losesUndos.Store(true)
		if _, err := t.quota.Reserve(t.Context(), "ann", 5, edge.ReserveOptions{TTL: time.Hour}); !errors.Is(err, edge.ErrUnavailable) {
			t.Fatalf("got the error %v, want an outage", err)
		}
		t.wantUsed("quota", 5)
		t.losesUndos.Store(false)
		time.Sleep(10 * time.Second)
		t.wantUsed("quota", 0)
	})
}

func TestCloseFinishesUndos(t *testing.T) {
	runUndoTest(t, edge.FailClosed, func(t *undoTest) {
		t.failCheckWithoutUndo()
		time.Sleep(time.Minute)
		time.AfterFunc(time.Second, func() { t.losesUndos.Store(false) })
		if err := t.edge.Close(); err != nil {
			t.Error(err)
		}
		t.wantUsed("quota", 1)
	})
}

func TestCloseReportsUndosThatItCannotFinish(t *testing.T) {
	runUndoTest(t, edge.FailClosed, func(t *undoTest) {
		t.failCheckWithoutUndo()
		if err := t.edge.Close(); err == nil {
			t.Error("Close has reported success")
		}
		t.wantLogged("cannot undo", 1)
	})
}

func TestUndoIsLoggedOnceTheClusterHasForgottenItsCheck(t *testing.T) {
	runUndoTest(t, edge.FailClosed, func(t *undoTest) {
		t.failCheckWithoutUndo()
		time.Sleep(11 * time.Minute)
		t.wantLogged("cannot undo", 1)
	})
}

// Each check holds a batch of its own, and one sequence could not have that many unacknowledged batches.
func TestManyUndoableChecksInProgress(t *testing.T) {
	runUndoTest(t, edge.FailClosed, func(t *undoTest) {
		checks := make([]*edge.UndoableCheck, 1100)
		for i := range checks {
			c, err := t.quota.CheckUndoable(t.Context(), []string{"ann", "bob"}[i%2], 1)
			if err != nil || !c.Allowed {
				t.Fatalf("check %d: got %+v, %v", i, c.Decision, err)
			}
			checks[i] = c
		}
		time.Sleep(5 * time.Minute)
		checks[0].Keep()
		for i, c := range checks {
			if isGivenBack, err := c.Undo(t.Context()); err != nil || isGivenBack != (i > 0) {
				t.Fatalf("undo %d: got %v, %v", i, isGivenBack, err)
			}
		}
		t.wantUsed("quota", 1)
	})
}

func TestLateTurnsCostNoQuotaAndCauseOneWarning(t *testing.T) {
	runUndoTest(t, edge.FailClosed, func(t *undoTest) {
		partner := t.edge.Limiter("partner")
		for i, step := range []struct{ lateTurns, warnings int }{{0, 0}, {4, 0}, {1, 1}, {6, 1}} {
			t.lateTurns.Store(int64(step.lateTurns))
			if err := partner.Wait(t.Context(), "ann", 1); err != nil || t.lateTurns.Load() >= 0 {
				t.Fatalf("step %d: the error is %v, or a late turn was used", i, err)
			}
			t.wantUsed("partner", int64(i+1))
			t.wantLogged("keeps losing turns", step.warnings)
		}
	})
}
