package server_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

const reservationPolicies = `
version: 2
policies:
  tokens: {limit: 1000, period: 1d, overdraft: true}
  window: {strategy: fixedWindow, limit: 1000, period: 24h}
  rate: {strategy: gcra, limit: 1000, period: 8760h, burst: 1000}
  fair: {limit: 1000, period: 1d, fairShare: true}
  paced: {strategy: leakyBucket, limit: 10, period: 1s, maxDelay: 1s}
  calls: {concurrency: {limit: 1, perKey: true}}
`

// A reserver calls the service Charges at one node.
type reserver struct {
	t *testing.T
	tkcoordv1.ChargesClient
	keys tkcoordv1.KeysClient
}

func reserverAt(t *testing.T, n *testcluster.Node) reserver {
	conn := n.Conn()
	return reserver{t, tkcoordv1.NewChargesClient(conn), tkcoordv1.NewKeysClient(conn)}
}

func estimate(policy, key string, cost int64) *tkcoordv1.ChargePart {
	return &tkcoordv1.ChargePart{Policy: policy, Key: key, Cost: cost, Estimate: true}
}

func reservationOf(idempotencyKey string, parts ...*tkcoordv1.ChargePart) *tkcoordv1.ChargeRequest {
	return &tkcoordv1.ChargeRequest{Parts: parts, Reservation: &tkcoordv1.ReservationTerms{}, IdempotencyKey: idempotencyKey}
}

func (r reserver) reserve(idempotencyKey string, parts ...*tkcoordv1.ChargePart) *tkcoordv1.ChargeResponse {
	r.t.Helper()
	res, err := r.Charge(r.t.Context(), reservationOf(idempotencyKey, parts...))
	if err != nil || res.Decision.Allowed != (res.ReservationId != "") {
		r.t.Errorf("Reserve(%v) = %v, %v", parts, res, err)
	}
	return res
}

func (r reserver) settle(id string, costs ...int64) *tkcoordv1.SettleResponse {
	r.t.Helper()
	res, err := r.Settle(r.t.Context(), &tkcoordv1.SettleRequest{Id: id, Costs: costs})
	if err != nil {
		r.t.Errorf("Settle(%s, %v): %v", id, costs, err)
	}
	return res
}

func (r reserver) wantRefusal(code codes.Code, why, id string, costs ...int64) {
	r.t.Helper()
	_, err := r.Settle(r.t.Context(), &tkcoordv1.SettleRequest{Id: id, Costs: costs})
	if status.Code(err) != code || reason.Of(err) != why {
		r.t.Errorf("Settle(%.80s, %v): %v, want %v with the reason %s", id, costs, err, code, why)
	}
}

func (r reserver) wantCount(policy, key string, used, reserved int64) {
	r.t.Helper()
	res, err := r.keys.GetKey(r.t.Context(), &tkcoordv1.GetKeyRequest{Policy: policy, Key: key})
	if s := res.GetStatus(); err != nil || s.Used != used || s.Reserved != reserved {
		r.t.Errorf("%s/%.20s: used %d and reserved %d (%v), want %d and %d", policy, key, s.GetUsed(), s.GetReserved(), err, used, reserved)
	}
}

// reserveConcurrently sends 40 requests at once, and returns the IDs of those that were allowed.
func reserveConcurrently(at []reserver, parts ...*tkcoordv1.ChargePart) []string {
	ids := make([]string, 40)
	var next atomic.Int64
	var callers sync.WaitGroup
	for i := range ids {
		callers.Go(func() {
			if id := at[i%len(at)].reserve("", parts...).GetReservationId(); id != "" {
				ids[next.Add(1)-1] = id
			}
		})
	}
	callers.Wait()
	return ids[:next.Load()]
}

func TestReservations(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, reservationPolicies, testcluster.WithNodes(3))
		var at []reserver
		for _, n := range c.Nodes {
			at = append(at, reserverAt(t, n))
		}
		key := strings.Repeat("long", 50)
		for _, policy := range []string{"tokens", "window", "rate", "fair"} {
			ids := reserveConcurrently(at, estimate(policy, key, 500))
			if len(ids) != 2 {
				t.Fatalf("%s: %d of 40 calls of 500 were allowed under a limit of 1000", policy, len(ids))
			}
			at[0].wantCount(policy, key, 0, 1000)
			// Neither a node nor an edge may repeat its denial after the settlement.
			limiter, e := throttlekitv1.NewRateLimiterClient(c.Nodes[1].Conn()), c.NewEdge()
			checkBoth := func(want edge.Reason) {
				stack := &throttlekitv1.CheckRequest{Policy: policy, Key: key, Also: []*throttlekitv1.Part{{Policy: "window"}}}
				if res, err := limiter.Check(t.Context(), stack); err != nil || edge.Reason(res.Decision.Reason) != want {
					t.Errorf("%s: a node says %v, %v, want the reason %v", policy, res, err, want)
				}
				if d, _ := timedCheck(t, e, policy, key, 1); d.Reason != want {
					t.Errorf("%s: an edge says %+v, want the reason %v", policy, d, want)
				}
			}
			checkBoth(edge.ReasonReserved)
			at[2].settle(ids[0], 100)
			checkBoth(edge.ReasonNone)
			at[1].settle(ids[1], 550)
			at[0].wantCount(policy, key, 652, 0)
		}

		id := at[0].reserve("", estimate("tokens", "bad", 10)).GetReservationId()
		at[1].wantRefusal(codes.InvalidArgument, reason.Invalid, id, -1)
		at[1].wantRefusal(codes.InvalidArgument, reason.Invalid, id)
		for _, unknown := range []string{"", "nonsense", "a.b.ab", strings.Repeat("x", 500), id[:len(id)-32] + strings.Repeat("0", 32)} {
			at[1].wantRefusal(codes.NotFound, reason.UnknownReservation, unknown, 1)
		}
		at[0].wantCount("tokens", "bad", 0, 10)
		at[2].settle(id, 5)
		at[1].wantRefusal(codes.FailedPrecondition, reason.AlreadySettled, id, 6)
		for _, tt := range []struct {
			parts []*tkcoordv1.ChargePart
			want  codes.Code
		}{
			{nil, codes.InvalidArgument},
			{[]*tkcoordv1.ChargePart{estimate("tokens", "bad", -1)}, codes.InvalidArgument},
			{[]*tkcoordv1.ChargePart{estimate("tokens", "bad", 1), estimate("nope", "bad", 1)}, codes.NotFound},
			{[]*tkcoordv1.ChargePart{estimate("tokens", "bad", 1), estimate("paced", "bad", 1)}, codes.Unimplemented},
		} {
			if _, err := at[1].Charge(t.Context(), reservationOf("", tt.parts...)); status.Code(err) != tt.want {
				t.Errorf("Reserve(%v): %v, want %v", tt.parts, err, tt.want)
			}
		}
		at[0].wantCount("tokens", "bad", 5, 0)

		// A reservation, its idempotency key and a settlement survive the loss of the leader.
		parts := []*tkcoordv1.ChargePart{estimate("tokens", "failover", 400), estimate("rate", "failover", 400)}
		open, settled := at[0].reserve("once", parts...).GetReservationId(), at[0].reserve("", parts...).GetReservationId()
		at[0].settle(settled, 30)
		leader := c.Leader()
		survivor := at[(slices.Index(c.Nodes, leader)+1)%len(at)]
		leader.Kill()
		c.Leader()
		if again := survivor.reserve("once", parts...).GetReservationId(); again != open {
			t.Errorf("the retry got the reservation %s, want %s", again, open)
		}
		if first, repeat := survivor.settle(open, 7), survivor.settle(settled, 30); first.GetRepeated() || !repeat.GetRepeated() {
			t.Errorf("after the failover: %v and %v, want only the second one repeated", first, repeat)
		}
		survivor.wantCount("tokens", "failover", 37, 0)
		survivor.wantCount("rate", "failover", 37, 0)
	})
}

func TestReservationsInRegions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, reservationPolicies)
		eu := newFarRegion(root, "eu")
		paris := newFarRegion(eu, "paris")
		paris.ApplyPolicies("version: 2\npolicies:\n  own: {strategy: fixedWindow, limit: 100, period: 24h}")
		atRoot, atEU, atParis := reserverAt(t, root.Nodes[0]), reserverAt(t, eu.Nodes[0]), reserverAt(t, paris.Nodes[0])

		ids := reserveConcurrently([]reserver{atRoot, atEU, atParis}, estimate("tokens", "k", 500))
		if len(ids) != 2 {
			t.Fatalf("%d of 40 calls of 500 were allowed under a limit of 1000", len(ids))
		}
		atParis.settle(ids[0], 1)
		atEU.settle(ids[1], 2)
		atParis.wantCount("tokens", "k", 3, 0)

		id := atParis.reserve("", estimate("own", "k", 60)).GetReservationId()
		atEU.wantRefusal(codes.NotFound, reason.UnknownReservation, id, 1)
		atParis.settle(id, 10)
		atParis.wantCount("own", "k", 10, 0)

		requests := &tkcoordv1.ChargePart{Policy: "window", Key: "requests", Cost: 1}
		parts := []*tkcoordv1.ChargePart{estimate("tokens", "a", 50), requests, estimate("tokens", "b", 40)}
		id = atParis.reserve("once", parts...).GetReservationId()
		if again := atParis.reserve("once", parts...).GetReservationId(); again != id {
			t.Errorf("the retry got the reservation %s, want %s", again, id)
		}
		atParis.wantCancellation(id, reason.Region)
		atParis.wantRefusal(codes.InvalidArgument, reason.Invalid, id, 5)        // The estimates differ.
		atParis.wantRefusal(codes.InvalidArgument, reason.Invalid, id, 5, 2, 10) // The second part is final.
		atParis.wantCount("tokens", "a", 0, 50)
		first, repeat := atParis.settle(id, 5, 1, 6), atParis.settle(id, 5, 1, 6)
		if first.GetRepeated() || !repeat.GetRepeated() || !slices.Equal(repeat.GetCosts(), []int64{5, 1, 6}) {
			t.Errorf("got %v and %v, want only the second one repeated", first, repeat)
		}
		atParis.wantCount("tokens", "a", 5, 0)
		atParis.wantCount("window", "requests", 1, 0)

		// A single cost of 0 stands for estimates that differ.
		if got := atParis.settle(atParis.reserve("", parts...).GetReservationId(), 0).GetCosts(); !slices.Equal(got, []int64{0, 1, 0}) {
			t.Errorf("a cost of 0 has charged %v", got)
		}
	})
}

func (r reserver) wantRenewal(id string, isHeld bool) {
	r.t.Helper()
	res, err := r.RenewPermits(r.t.Context(), &tkcoordv1.RenewPermitsRequest{Id: id})
	if err != nil || (res.TtlMs > 0) != isHeld {
		r.t.Errorf("RenewPermits(%s) = %v, %v; want held: %t", id, res, err, isHeld)
	}
}

func TestReservedPermitsInRegions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, reservationPolicies)
		eu := newFarRegion(root, "eu")
		eu.ApplyPolicies("version: 2\npolicies:\n  own: {limit: 100, period: 24h}\n  gpus: {concurrency: {limit: 1, perKey: true}}")
		atRoot, atEU := reserverAt(t, root.Nodes[0]), reserverAt(t, eu.Nodes[0])
		for _, names := range []string{"tokens calls", "own gpus"} {
			budget, permits, _ := strings.Cut(names, " ")
			parts := []*tkcoordv1.ChargePart{estimate(budget, names, 10), estimate(permits, names, 1)}
			res := atEU.reserve("", parts...)
			if res.PermitTtlMs == 0 || atEU.reserve("", parts...).ReservationId != "" {
				t.Errorf("%s: got %v, or a second reservation", names, res)
			}
			for range 3 {
				time.Sleep(7 * time.Second)
				atEU.wantRenewal(res.ReservationId, true)
			}
			atEU.wantCount(permits, names, 1, 0)
			atEU.settle(res.ReservationId, 4)
			atEU.wantCount(budget, names, 4, 0)
			atEU.wantRenewal(res.ReservationId, false)
			atEU.wantCount(permits, names, 0, 0)
		}

		req := reservationOf("", estimate("calls", "long", 1))
		req.Reservation.PermitTtlMs = 30_001
		if _, err := atRoot.Charge(t.Context(), req); !strings.Contains(fmt.Sprint(err), "1000 to 30000") {
			t.Errorf("permits that outlast a recovery hold: got %v", err)
		}
	})
}

// wantTwoOwners expects err to refuse a reservation under the given local policy and the given policy of the root.
func wantTwoOwners(t *testing.T, what string, err error, local, ofRoot string) {
	t.Helper()
	want := fmt.Sprintf("%q of this region and %q of the root, want policies of one cluster", local, ofRoot)
	if !strings.Contains(fmt.Sprint(err), want) {
		t.Errorf("%s: got %v, want an error with %s", what, err, want)
	}
}

func TestReservationAcrossClustersIsRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const policies = `
version: 2
policies:
  tokens: {limit: 1000, period: 1d, fallback: {limit: 100, period: 1d}}
  plan: {limit: 1000, period: month, then: credits}
  credits: {limit: 0, period: never}
  trial: {limit: 1000, period: 1d, shadow: true}
  calls: {concurrency: {limit: 1, perKey: true}}
`
		root := testcluster.NewCluster(t, policies)
		eu := newFarRegion(root, "eu", testcluster.WithNodes(3))
		eu.ApplyPolicies(strings.NewReplacer("\n  ", "\n  own-", ": credits", ": own-credits", ", fallback: {limit: 100, period: 1d}", "").
			Replace(policies))
		leader, names := eu.Leader(), []string{"tokens", "plan", "trial", "calls"}
		at, cfg := reserverAt(t, leader), eu.EdgeConfig()
		cfg.Fail = edge.FailOpen
		sdk, err := edge.Open(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = sdk.Close() }() // The region has no quorum at the end.

		wantRefusals := func(when string) {
			start := time.Now()
			for _, ofRoot := range names {
				for _, name := range names {
					local := "own-" + name
					plain := reservationOf("", estimate(local, "k", 1), estimate(ofRoot, "k", 1))
					final := reservationOf(local+ofRoot, estimate(ofRoot, "k", 1), &tkcoordv1.ChargePart{Policy: local, Key: "k", Cost: 1})
					waiting := reservationOf("waiting"+local+ofRoot, plain.Parts...)
					waiting.WaitMs = new(int64(60_000))
					tooLarge := reservationOf("", estimate(local, "k", 5000), estimate(ofRoot, "k", 1))
					for _, req := range []*tkcoordv1.ChargeRequest{plain, final, waiting, tooLarge} {
						_, err := at.Charge(t.Context(), req)
						wantTwoOwners(t, when, err, local, ofRoot)
						if status.Code(err) != codes.InvalidArgument || reason.Of(err) != reason.Invalid {
							t.Errorf("%s, %v: got %v, want an invalid request", when, req, err)
						}
					}
				}
			}
			if took := time.Since(start); took > 0 {
				t.Errorf("%s: the refusals took %v, although they need no other node", when, took)
			}
		}
		wantRefusalOfSDK := func(when string) {
			local, ofRoot := edge.Part{Limiter: sdk.Limiter("own-tokens"), Key: "k"}, edge.Part{Limiter: sdk.Limiter("tokens"), Key: "k"}
			r, err := edge.ReserveAll(t.Context(), edge.ReserveOptions{}, local, ofRoot)
			wantTwoOwners(t, when, err, "own-tokens", "tokens")
			if r.Allowed || !errors.Is(err, edge.ErrInvalid) {
				t.Errorf("%s: the SDK got %+v and %v, want a denial and ErrInvalid", when, r.StackDecision, err)
			}
		}
		wantRefusals("connected")
		wantRefusalOfSDK("connected")

		cutOff(root)
		wantRefusals("cut off")
		wantRefusalOfSDK("cut off")
		// A node that does not know the policies yet leaves the request to the log, where the fallback must not admit it.
		applied, err := leader.Server().Node().Propose(t.Context(), &fsm.Charge{
			Parts:       []fsm.Part{{Policy: "own-tokens", Key: "k", Cost: 1}, {Policy: "tokens", Key: "k", Cost: 1, Estimate: true}},
			Reservation: &fsm.ReservationTerms{TTL: 1000},
		})
		if err != nil {
			t.Fatal(err)
		}
		wantTwoOwners(t, "in the log", applied.Err, "own-tokens", "tokens")

		reconnect(root)
		for _, name := range names {
			at.wantCount(name, "k", 0, 0)
			at.wantCount("own-"+name, "k", 0, 0)
		}

		for _, n := range eu.Nodes {
			if n != leader {
				n.Kill()
			}
		}
		time.Sleep(cutNoticeTime)
		wantRefusals("without a quorum")
	})
}

// wantCancellation cancels a reservation, and expects an error with the given reason, or none if that is "".
func (r reserver) wantCancellation(id, why string) {
	r.t.Helper()
	_, err := r.keys.CancelReservation(r.t.Context(), &tkcoordv1.CancelReservationRequest{Id: id})
	if (err == nil) != (why == "") || reason.Of(err) != why {
		r.t.Errorf("CancelReservation(%.80s): %v, want the reason %q", id, err, why)
	}
}

func TestReservationsAreReconciledAfterAFailover(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, reservationPolicies, testcluster.WithNodes(3))
		leader, key := c.Leader(), strings.Repeat("long", 50)
		at := reserverAt(t, c.Nodes[(slices.Index(c.Nodes, leader)+1)%3])
		for _, key := range []string{key, "other", key} {
			req := reservationOf("", estimate("window", key, 500))
			req.Reservation.TtlMs = 1000
			if _, err := at.Charge(t.Context(), req); err != nil {
				t.Fatal(err)
			}
		}
		leader.Kill()
		c.Leader()
		time.Sleep(5 * time.Second)
		list, ids := &tkcoordv1.ListReservationsRequest{Policy: "window", Key: &key, PageSize: 1}, []string{}
		for i := range 2 {
			res, err := at.keys.ListReservations(t.Context(), list)
			if err != nil || len(res.Reservations) != 1 || !res.Reservations[0].Expired || (res.NextPageToken == "") != (i == 1) {
				t.Fatalf("page %d: %v, %v", i, res, err)
			}
			ids, list.PageToken = append(ids, res.Reservations[0].Id), res.NextPageToken
		}
		check := &tkcoordv1.ChargeRequest{Parts: []*tkcoordv1.ChargePart{{Policy: "window", Key: key, Cost: 1}}, Strict: true}
		for _, want := range []bool{false, true} { // The node must not repeat its denial after the settlement.
			if res, err := at.Charge(t.Context(), check); err != nil || res.Decision.Allowed != want {
				t.Errorf("got %v, %v, want allowed to be %t", res, err, want)
			}
			at.settle(ids[0], 5)
		}
		at.wantCancellation(ids[0], reason.AlreadySettled)
		at.wantCancellation(ids[1], "")
		at.wantCount("window", key, 6, 0)
		for _, unknown := range []string{"", "nonsense", strings.Repeat("x", 500)} {
			at.wantCancellation(unknown, reason.UnknownReservation)
		}
		for req, want := range map[*tkcoordv1.ListReservationsRequest]codes.Code{
			{Policy: "nope"}:                   codes.NotFound,
			{Policy: "window", PageToken: "?"}: codes.InvalidArgument,
			{Policy: "window", PageSize: -1}:   codes.InvalidArgument,
		} {
			if _, err := at.keys.ListReservations(t.Context(), req); status.Code(err) != want {
				t.Errorf("ListReservations(%v): %v, want %v", req, err, want)
			}
		}
	})
}
