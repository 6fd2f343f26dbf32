package rpc

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/access"
)

func asCaller(ctx context.Context, name string) context.Context {
	return withCaller(ctx, &Caller{Identity: access.Identity{Name: name}, Via: ByToken})
}

// scanFor runs a scan that needs the processor for the given virtual time, and returns how long it took.
func scanFor(ctx context.Context, lane *scanLane, work time.Duration) (time.Duration, error) {
	begin := time.Now()
	scan := func(checkpoint func() error) error {
		for range work / scanSlice {
			time.Sleep(scanSlice)
			if err := checkpoint(); err != nil {
				return err
			}
		}
		return nil
	}
	err := lane.withOpenScan(ctx, func() error { return lane.takeTurns(ctx, scan) })
	return time.Since(begin), err
}

// One caller's many long scans take half of the processor from another caller's scan, and nothing from the plan of a
// change, during which they are suspended. They end when their caller leaves.
func TestScansShareTheProcessor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const work, turn = 100 * scanSlice, scanSlice + scanPause
		s := newScanner(nil, nil)
		flood, leave := context.WithCancel(asCaller(t.Context(), "board"))
		var flooding sync.WaitGroup
		for range 16 {
			flooding.Go(func() {
				if _, err := scanFor(flood, s.reads, time.Hour); !errors.Is(err, context.Canceled) {
					t.Errorf("a scan of the flood has returned %v", err)
				}
			})
		}
		time.Sleep(time.Second)
		helpdesk := asCaller(t.Context(), "helpdesk")
		if took, err := scanFor(helpdesk, s.reads, work); err != nil || took < 199*turn || took > 202*turn {
			t.Errorf("another caller's scan of 100 slices took %v turns: %v", int(took/turn), err)
		}
		flooding.Go(func() {
			if took, err := scanFor(helpdesk, s.reads, 2*scanSlice); err != nil || took < 100*turn {
				t.Errorf("a read took %v turns while a change was planned for 100: %v", int(took/turn), err)
			}
		})
		if took, err := scanFor(asCaller(t.Context(), "ops"), s.changes, work); err != nil || took != 100*turn {
			t.Errorf("a plan of 100 slices took %v turns: %v", int(took/turn), err)
		}
		time.Sleep(time.Second)
		left := time.Now()
		leave()
		flooding.Wait()
		took := time.Since(left)
		if took > turn || len(s.reads.callers) > 0 || !s.reads.open.TryAcquire(maxOpenScans) || !s.reads.turn.TryAcquire(1) {
			t.Errorf("%v after the caller has left, the lane is %+v", took, s.reads)
		}
	})
}

func TestOpenScansAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		lane, finish := newScanLane(nil), make(chan struct{})
		opened := make(chan struct{}, 2*maxOpenScans)
		for i := range cap(opened) {
			go lane.withOpenScan(asCaller(t.Context(), fmt.Sprint(i)), func() error { opened <- struct{}{}; <-finish; return nil })
		}
		synctest.Wait()
		atOnce := len(opened)
		close(finish)
		synctest.Wait()
		if atOnce != maxOpenScans || len(opened) != cap(opened) {
			t.Errorf("%d scans were open at once, and %d in all", atOnce, len(opened))
		}
	})
}

// While the leader's lane for reads is full, every method that scans waits there, and a caller can queue only its part
// of Limits.Scans at a follower. An operator can plan and apply a change all the same.
func TestScansDoNotDelayChanges(t *testing.T) {
	t.Parallel()
	certs := newCertificates(t)
	c := startSecure(t, certs, 3, `version: 2
policies:
  api: {strategy: fixedWindow, limit: 10, period: 1h}
  tenants: {limit: 100, period: 1h, fairShare: true}
  db: {concurrency: {limit: 4}}
`, nil)
	leader := c.leader()
	ctx, leave := context.WithCancel(t.Context())
	defer leave()
	if applied, err := leader.node.Propose(ctx, fsm.ChangeRegion{Action: fsm.AddRegion, Name: "eu"}); err != nil || applied.Err != nil {
		t.Fatal(err, applied.Err)
	}
	reads := leader.scans.reads
	if err := reads.open.Acquire(ctx, maxOpenScans); err != nil {
		t.Fatal(err)
	}
	waiting := func() (n int) {
		reads.mu.Lock()
		defer reads.mu.Unlock()
		for _, caller := range reads.callers {
			n += caller.count
		}
		return n
	}
	conn := leader.as(certs.of("board", access.Reader))
	board, helpdesk := tkcoordv1.NewAdminClient(conn), tkcoordv1.NewKeysClient(leader.as(certs.of("helpdesk", access.Support)))
	plan := &tkcoordv1.PlanPoliciesRequest{Delete: []string{"api"}}
	errorOf := func(_ any, err error) error { return err }
	scans := []func() error{
		func() error { return errorOf(board.PlanPolicies(ctx, plan)) },
		func() error { return errorOf(board.GetShares(ctx, &tkcoordv1.GetSharesRequest{Policy: "tenants"})) },
		func() error { return errorOf(board.GetOccupancy(ctx, &tkcoordv1.GetOccupancyRequest{Policy: "db"})) },
		func() error { return errorOf(board.GetActivity(ctx, &tkcoordv1.GetActivityRequest{})) },
		func() error { return errorOf(board.Digest(ctx, &tkcoordv1.DigestRequest{})) },
		func() error { return errorOf(helpdesk.ListKeys(ctx, &tkcoordv1.ListKeysRequest{Policy: "api"})) },
		func() error {
			return errorOf(throttlekitv1.NewMonitorClient(conn).GetSnapshot(ctx, &throttlekitv1.GetSnapshotRequest{}))
		},
		func() error {
			return errorOf(tkcoordv1.NewRegionsClient(conn).Get(ctx, &tkcoordv1.RegionsGetRequest{Holdings: true}))
		},
	}
	var calls sync.WaitGroup
	for i, scan := range scans {
		calls.Go(func() {
			if err := scan(); status.Code(err) != codes.Canceled {
				t.Errorf("scan %d has not waited for its turn: %v", i, err)
			}
		})
	}
	within(t, "all scans wait", func() bool { return waiting() == len(scans) })

	follower := c.follower()
	flood := tkcoordv1.NewAdminClient(follower.as(certs.of("flood", access.Reader)))
	refused := make(chan error, DefaultLimits().Scans)
	for range cap(refused) {
		calls.Go(func() { refused <- errorOf(flood.PlanPolicies(ctx, plan)) })
	}
	if err := <-refused; reason.Of(err) != reason.Exhausted {
		t.Errorf("got %v, want an error that names the bound", err)
	}

	ops := tkcoordv1.NewAdminClient(follower.as(certs.of("ops", access.Operator)))
	deadline, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	if _, err := ops.PlanPolicies(deadline, plan); err != nil {
		t.Error(err)
	}
	if _, err := ops.ApplyPolicies(deadline, &tkcoordv1.ApplyPoliciesRequest{Delete: plan.Delete}); err != nil {
		t.Error(err)
	}
	leave()
	calls.Wait()
	within(t, "the scans have ended", func() bool { return waiting() == 0 })
}
