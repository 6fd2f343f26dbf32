package rpc_test

import (
	"errors"
	"slices"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

const scopePolicies = `version: 2
policies:
  orders: { strategy: fixedWindow, limit: 100, period: 1h }
  logins: { strategy: fixedWindow, limit: 200, period: 1h }
  shop-db: { concurrency: { limit: 4 } }
  bank-db: { concurrency: { limit: 1 } }
  lock: { concurrency: { limit: 1 } }
`

// Callers cannot reach each other's cached responses, tickets, slots and reservations, whether they
// call the leader, a follower or a region.
func TestCallersAreIsolated(t *testing.T) {
	t.Parallel()
	certs := newCertificates(t)
	c := startSecure(t, certs, 3, scopePolicies, nil)
	ctx := t.Context()
	// Each call of rate and edge issues a new certificate, as a renewal does.
	rate := func(n *testNode, name string, policies ...string) throttlekitv1.RateLimiterClient {
		return throttlekitv1.NewRateLimiterClient(n.as(certs.of(name, access.Client, policies...)))
	}
	// forward sends a request of a region's client through a follower.
	forward := func(t *testing.T, region string, client access.Identity, req proto.Message) (*tkcoordv1.Reply, error) {
		t.Helper()
		w := encodeCall(&incoming.Caller{Identity: client, Via: incoming.ByCertificate}, req)
		follower := c.follower()
		conn := follower.as(certs.of(region, access.Region))
		operator := tkcoordv1.NewRegionsClient(c.leader().as(certs.of("root", access.Operator)))
		_, err := operator.Change(ctx, &tkcoordv1.RegionsChangeRequest{Change: "add", Region: region})
		expectCode(t, "adding the region", err, codes.OK)
		follower.joinAsRegion(t, conn, region)
		reply, err := forwardAsRegion(t, conn, region, w)
		if err != nil {
			t.Fatal(err)
		}
		return reply, errorIn(reply)
	}

	t.Run("tickets", func(t *testing.T) {
		edge := func(n *testNode, name string) tkcoordv1.EdgeClient {
			return tkcoordv1.NewEdgeClient(n.as(certs.of(name, access.Edge)))
		}
		ticket := make([]byte, 16)
		acquire := func(n *testNode, name string, token uint64) uint64 {
			t.Helper()
			req := &tkcoordv1.AcquireRequest{EdgeId: "pod", Policy: "lock", Ticket: ticket, N: 1, TtlMs: 10_000, Token: token}
			res, err := edge(n, name).Acquire(ctx, req)
			if err != nil {
				t.Fatal(err)
			}
			return res.Token
		}
		giveUp := func(name string) {
			t.Helper()
			_, err := edge(c.follower(), name).ReleaseTicket(ctx, &tkcoordv1.ReleaseTicketRequest{Ticket: ticket})
			expectCode(t, "ReleaseTicket by "+name, err, codes.OK)
		}
		token := acquire(c.leader(), "ann", 0)
		if token == 0 || acquire(c.follower(), "bob", 0) != 0 || acquire(c.leader(), "bob", token) != 0 {
			t.Errorf("ann has token %d: want that only ann holds the lock", token)
		}
		giveUp("bob")
		if got := acquire(c.follower(), "ann", token); got != token {
			t.Errorf("after bob gave up the same ticket id, ann renews token %d, want %d", got, token)
		}
		giveUp("ann")
		ticket[0]++ // A ticket that was given up cannot be used again.
		if acquire(c.leader(), "bob", 0) == 0 {
			t.Error("ann gave the lock up, and bob does not get it")
		}
	})

	t.Run("slots", func(t *testing.T) {
		admit := func(policy string) string {
			t.Helper()
			res, err := rate(c.leader(), "any").Admit(ctx, &throttlekitv1.AdmitRequest{Policy: policy})
			if err != nil {
				t.Fatal(err)
			}
			return res.LeaseId
		}
		foreign := admit("bank-db")
		for _, n := range []*testNode{c.leader(), c.follower()} {
			shop, own := rate(n, "shop", "shop-*"), admit("shop-db")
			beat, err := shop.Heartbeat(ctx, &throttlekitv1.HeartbeatRequest{LeaseIds: []string{foreign, own}})
			if err != nil || !slices.Equal(beat.LiveIds, []string{own}) || !slices.Equal(beat.ReclaimedIds, []string{foreign}) {
				t.Errorf("Heartbeat at %s = %v, %v; want only %s renewed", n.cfg.ID, beat, err, own)
			}
			_, err = shop.Release(ctx, &throttlekitv1.ReleaseRequest{LeaseId: foreign})
			expectCode(t, "Release of a foreign slot", err, codes.PermissionDenied)
			_, err = shop.Release(ctx, &throttlekitv1.ReleaseRequest{LeaseId: own})
			expectCode(t, "Release of an own slot", err, codes.OK)
		}
		shop := access.Identity{Name: "shop", Policies: []string{"shop-*"}}
		_, err := forward(t, "eu", shop, &throttlekitv1.ReleaseRequest{LeaseId: foreign})
		if reason.Of(err) != reason.Forbidden {
			t.Errorf("Release of a foreign slot through a region: %v, want the reason %s", err, reason.Forbidden)
		}
		if admit("bank-db") != "" {
			t.Error("the foreign slot was released")
		}
	})

	t.Run("permits of a reservation", func(t *testing.T) {
		as := func(name string) tkcoordv1.ChargesClient {
			return tkcoordv1.NewChargesClient(c.follower().as(certs.of(name, access.Client, "shop-db")))
		}
		made, err := as("ann").Charge(ctx, &tkcoordv1.ChargeRequest{
			Parts: []*tkcoordv1.ChargePart{{Policy: "shop-db", Cost: 1}}, Reservation: &tkcoordv1.ReservationTerms{PermitTtlMs: 30_000},
		})
		expectCode(t, "Reserve", err, codes.OK)
		for _, name := range []string{"bob", "ann"} {
			res, err := as(name).RenewPermits(ctx, &tkcoordv1.RenewPermitsRequest{Id: made.GetReservationId()})
			if isHeld := res.GetTtlMs() > 0; err != nil || isHeld != (name == "ann") {
				t.Errorf("RenewPermits of a reservation of ann by %s: got %v, %v", name, res, err)
			}
			_, _ = as(name).Settle(ctx, &tkcoordv1.SettleRequest{Id: made.GetReservationId(), Costs: []int64{0}}) // Bob's releases nothing.
		}
	})

	t.Run("reservations", func(t *testing.T) {
		as := func(n *testNode, name string) tkcoordv1.ChargesClient {
			return tkcoordv1.NewChargesClient(n.as(certs.of(name, access.Client, "logins")))
		}
		reserve := func(policy string) *tkcoordv1.ChargeRequest {
			part := &tkcoordv1.ChargePart{Policy: policy, Key: "reserved", Cost: 1, Estimate: true}
			return &tkcoordv1.ChargeRequest{Parts: []*tkcoordv1.ChargePart{part}, Reservation: &tkcoordv1.ReservationTerms{}}
		}
		_, err := as(c.follower(), "ann").Charge(ctx, reserve("orders"))
		expectCode(t, "Reserve under another policy", err, codes.PermissionDenied)
		res, err := as(c.follower(), "ann").Charge(ctx, reserve("logins"))
		expectCode(t, "Reserve", err, codes.OK)
		settle := &tkcoordv1.SettleRequest{Id: res.GetReservationId(), Costs: []int64{0}}
		_, err = as(c.follower(), "bob").Settle(ctx, settle)
		expectCode(t, "Settle by another caller", err, codes.NotFound)
		_, err = as(c.leader(), "ann").Settle(ctx, settle)
		expectCode(t, "Settle by the owner", err, codes.OK)

		made, err := forward(t, "eu", access.Identity{Name: "ann"}, reserve("logins"))
		if err != nil {
			t.Fatal(err)
		}
		settle.Id = responseIn[tkcoordv1.ChargeResponse](made).ReservationId
		for _, by := range [][2]string{{"eu", "bob"}, {"us", "ann"}, {"eu", "ann"}} {
			_, err = forward(t, by[0], access.Identity{Name: by[1]}, settle)
			if isOwner := by == [2]string{"eu", "ann"}; isOwner != (err == nil) || !isOwner && !errors.Is(err, fsm.ErrUnknownReservation) {
				t.Errorf("Settle of a reservation of ann in eu by %v: %v", by, err)
			}
		}
	})

	t.Run("idempotency keys", func(t *testing.T) {
		request := func(policy string) *throttlekitv1.CheckRequest {
			return &throttlekitv1.CheckRequest{Policy: policy, Key: "k", IdempotencyKey: "request-1"}
		}
		check := func(n *testNode, name, policy string, wantRemaining int64) {
			t.Helper()
			res, err := rate(n, name).Check(ctx, request(policy))
			if err != nil || res.Decision.Remaining != wantRemaining {
				t.Errorf("%s checks %s at %s: %v, %v; want %d remaining", name, policy, n.cfg.ID, res, err, wantRemaining)
			}
		}
		checkInRegion := func(region, name string, wantRemaining int64) {
			t.Helper()
			res, err := forward(t, region, access.Identity{Name: name}, request("orders"))
			if err != nil || responseIn[tkcoordv1.ChargeResponse](res).Decision.Remaining != wantRemaining {
				t.Errorf("%s checks in %s: %v, %v; want %d remaining", name, region, res, err, wantRemaining)
			}
		}
		check(c.leader(), "ann", "orders", 99)
		check(c.follower(), "bob", "orders", 98)
		check(c.follower(), "ann", "logins", 199)
		check(c.follower(), "ann", "orders", 99)
		checkInRegion("eu", "ann", 97)
		checkInRegion("eu", "bob", 96)
		checkInRegion("us", "ann", 95)
		checkInRegion("eu", "ann", 97)

		old := c.leader()
		within(t, "another node leads", func() bool {
			_ = old.node.Transfer(ctx, "") // This fails once old no longer leads. Other failures are retried.
			return c.leader() != old
		})
		check(c.leader(), "bob", "orders", 98)
		check(c.follower(), "ann", "orders", 99)
	})
}
