package rpc_test

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/guard"
)

// While the leader's lane for reads is full, every method that scans waits there, and a caller can queue only its part
// of Limits.Scans at a follower. An operator can preview and apply a change all the same.
func TestScansDoNotDelayChanges(t *testing.T) {
	t.Parallel()
	certs := newCertificates(t)
	c := startSecure(t, certs, 3, `version: 2
policies:
  api: {strategy: fixedWindow, limit: 10, period: 1h}
  tenants: {limit: 100, period: 1h, fairShare: true}
  db: {concurrency: {limit: 4}}
  filler: {strategy: fixedWindow, limit: 1000000, period: 1h}
`, nil)
	leader := c.leader()
	ctx, leave := context.WithCancel(t.Context())
	defer leave()
	if applied, err := leader.node.Propose(ctx, fsm.ChangeRegion{Action: fsm.AddRegion, Name: "eu"}); err != nil || applied.Err != nil {
		t.Fatal(err, applied.Err)
	}
	var calls sync.WaitGroup
	errorOf := func(_ any, err error) error { return err }
	preview := &tkcoordv1.PreviewPoliciesRequest{Delete: []string{"api"}}
	useUpRoomForViews(t, leader, certs)
	const maxOpenScans = 4
	filling, emptyLane := context.WithCancel(t.Context())
	defer emptyLane()
	for i := range maxOpenScans { // These scans fill the lane, in which they wait for memory.
		filler := tkcoordv1.NewAdminClient(leader.as(certs.of(fmt.Sprint("filler", i), access.Reader)))
		go filler.PreviewPolicies(filling, preview)
	}
	within(t, "the lane is full", func() bool { return leader.used("scans") == maxOpenScans })
	if err := leader.node.ReadBarrier(ctx); err != nil { // Each of those scans passes a read barrier before it enters the lane.
		t.Fatal(err)
	}
	conn := leader.as(certs.of("board", access.Reader))
	board, helpdesk := tkcoordv1.NewAdminClient(conn), tkcoordv1.NewKeysClient(leader.as(certs.of("helpdesk", access.Support)))
	scans := []func() error{
		func() error { return errorOf(board.PreviewPolicies(ctx, preview)) },
		func() error {
			return errorOf(board.GetFairShares(ctx, &tkcoordv1.GetFairSharesRequest{Policy: "tenants"}))
		},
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
	for i, scan := range scans {
		calls.Go(func() {
			if err := scan(); status.Code(err) != codes.Canceled {
				t.Errorf("scan %d has not waited for its turn: %v", i, err)
			}
		})
	}
	within(t, "all scans wait", func() bool { return leader.used("scans") == maxOpenScans+len(scans) })

	follower := c.follower()
	flood := tkcoordv1.NewAdminClient(follower.as(certs.of("flood", access.Reader)))
	refused := make(chan error, guard.DefaultLimits().Scans)
	for range cap(refused) {
		calls.Go(func() { refused <- errorOf(flood.PreviewPolicies(ctx, preview)) })
	}
	if err := <-refused; reason.Of(err) != reason.Exhausted {
		t.Errorf("got %v, want an error that names the bound", err)
	}

	ops := tkcoordv1.NewAdminClient(follower.as(certs.of("ops", access.Operator)))
	deadline, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	if _, err := ops.PreviewPolicies(deadline, preview); err != nil {
		t.Error(err)
	}
	if _, err := ops.ApplyPolicies(deadline, &tkcoordv1.ApplyPoliciesRequest{Delete: preview.Delete}); err != nil {
		t.Error(err)
	}
	leave()
	calls.Wait()
	within(t, "the waiting scans have ended", func() bool { return leader.used("scans") == maxOpenScans })
	emptyLane()
	within(t, "all scans have ended", func() bool { return leader.used("scans") == 0 })
}

// useUpRoomForViews keeps views of the leader's state open until the test ends, and changes keys until
// those views take so much memory that no read may open another one.
func useUpRoomForViews(t *testing.T, leader *testNode, certs certificates) {
	if applied, err := leader.node.Propose(t.Context(), fsm.SetBounds{MaxStateBytes: 1 << 20}); err != nil || applied.Err != nil {
		t.Fatal(err, applied.Err)
	}
	replica, client := leader.node.Replica(), throttlekitv1.NewRateLimiterClient(leader.as(certs.of("shop", access.Client)))
	req := &throttlekitv1.CheckManyRequest{Policy: "filler", Keys: distinct(200)}
	within(t, "there is no room for a view", func() (isFull bool) {
		view := replica.Freeze()
		t.Cleanup(func() { replica.Release(view) })
		must(client.CheckMany(t.Context(), req))
		replica.Query(func(m *fsm.Machine) { isFull = !m.HasRoomForView() })
		return isFull
	})
}
