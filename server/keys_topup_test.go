package server_test

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// wantAdjustment returns a function that checks the results of a method of edge.Keys.
func wantAdjustment(t testing.TB, want edge.Adjustment) func(edge.Adjustment, error) {
	return func(got edge.Adjustment, err error) {
		t.Helper()
		if err != nil || got != want {
			t.Errorf("got %+v, %v, want %+v", got, err, want)
		}
	}
}

func TestTopUpReferencesThroughFailover(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		t := newKeysAPITest(outer, testcluster.NewCluster(outer, keysAPIPolicies, testcluster.WithNodes(3)))
		ctx, keys, payment := t.Context(), t.cluster.NewEdge().Keys(), edge.TopUpOptions{Reference: "pay-1"}
		wantAdjustment(t, edge.Adjustment{Amount: 5})(keys.TopUpWith(ctx, "api", "ann", 5, payment))
		t.must(keys.TopUpWith(ctx, "api", "bob", 2, payment))
		t.cluster.Leader().Kill()
		wantAdjustment(t, edge.Adjustment{Amount: 5, Repeated: true})(keys.TopUpWith(ctx, "api", "ann", 5, payment))
		t.wantAdmitted("api", "ann", 15)
		for _, repeated := range []bool{false, true} {
			wantAdjustment(t, edge.Adjustment{Amount: 2, Repeated: repeated})(keys.RevokeTopUp(ctx, "api", "bob", "pay-1"))
		}
		for reference, want := range map[string]error{
			"pay-1": edge.ErrReferenceReused, "\xff": edge.ErrInvalid, "a\nb": edge.ErrInvalid, strings.Repeat("r", 256): edge.ErrInvalid,
			"": edge.ErrInvalid,
		} {
			if _, err := keys.TopUpWith(ctx, "api", "bob", 9, edge.TopUpOptions{Reference: reference}); !errors.Is(err, want) {
				t.Errorf("a top-up with the reference %q: got %v, want %v", reference, err, want)
			}
		}
		if _, err := keys.RevokeTopUp(ctx, "api", "bob", "pay-2"); !errors.Is(err, edge.ErrUnknownReference) {
			t.Errorf("an unknown reference: %v", err)
		}
		t.wantAdmitted("api", "bob", 10)
		t.wantAudited(`key topup api ann amount=5 reference="pay-1"`, `key topup api bob amount=2 reference="pay-1"`,
			`key revoke api bob reference="pay-1"`)

		var listed []edge.TopUp
		for x, err := range keys.TopUps(ctx, "api", edge.TopUpQuery{Key: "bob"}) {
			t.must(x, err)
			listed = append(listed, x)
		}
		if len(listed) != 1 || listed[0].Amount != 2 || listed[0].RevokedAt.IsZero() {
			t.Errorf("the top-ups of bob are %+v", listed)
		}
		req := &tkcoordv1.ListTopUpsRequest{Policy: "api", PageSize: 1}
		for _, key := range []string{"ann", "bob"} {
			res, err := t.keys.ListTopUps(ctx, req)
			if err != nil || res.TopUps[0].Key != key || (res.NextPageToken == "") != (key == "bob") {
				t.Fatalf("the page of %s: %v, %v", key, res, err)
			}
			req.PageToken = res.NextPageToken
		}
	})
}

// An edge names the window of a request that it has admitted locally, and loses its lease of a revoked top-up.
func TestTopUpAndRefundWithLease(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		t := newKeysAPITest(outer, testcluster.NewCluster(outer, keysAPIPolicies))
		ctx, keys, limiter := t.Context(), t.cluster.NewEdge().Keys(), t.cluster.NewEdge().Limiter("api")
		t.must(keys.TopUpWith(ctx, "api", "ann", 5000, edge.TopUpOptions{Reference: "pay-1"}))
		t.must(nil, limiter.SetBatch(edge.Batch{Size: 1000}))
		limiter.Allow(ctx, "ann", 1)
		time.Sleep(time.Second)
		d, err := limiter.Check(ctx, "ann", 1)
		if err != nil || d.Source != edge.FromCredits {
			t.Fatalf("got %+v, %v, want a local decision", d, err)
		}
		wantAdjustment(t, edge.Adjustment{Amount: 5000})(keys.RevokeTopUp(ctx, "api", "ann", "pay-1"))
		time.Sleep(100 * time.Millisecond)
		admitted := 2
		for limiter.Allow(ctx, "ann", 1) {
			admitted++
		}
		if admitted != 10 {
			t.Errorf("the edge has admitted %d requests, want 10", admitted)
		}
		wantAdjustment(t, edge.Adjustment{Amount: 1})(keys.Refund(ctx, "api", "ann", 1, edge.RefundOptions{ChargedAt: d.ChargedAt}))
	})
}

func TestTopUpAndRefundWithHome(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root, eu := newHomeOfKey(t)
		setAccess(t, root, "eu", new(true))
		ctx, keys, payment := t.Context(), root.NewEdge().Keys(), edge.TopUpOptions{Reference: "pay-1"}
		wantAdjustment(t, edge.Adjustment{Amount: 9000})(keys.TopUpWith(ctx, "plain", "k", 9000, payment))
		time.Sleep(time.Second)
		atHome := eu.NewEdge()
		d, err := atHome.Limiter("plain").Check(ctx, "k", 993)
		if !d.Allowed {
			t.Fatalf("the home has decided %+v, %v", d, err)
		}
		eu.Partition()
		wantAdjustment(t, edge.Adjustment{Amount: 9000, Repeated: true})(keys.TopUpWith(ctx, "plain", "k", 9000, payment))
		yesterday := edge.RefundOptions{ChargedAt: d.ChargedAt.Add(-24 * time.Hour)}
		wantAdjustment(t, edge.Adjustment{WindowEnded: true})(keys.Refund(ctx, "plain", "k", 1, yesterday))
		if _, err := keys.RevokeTopUp(ctx, "plain", "k", "pay-1"); reason.Of(err) != reason.HomeUnreachable {
			t.Errorf("a revocation without the home: %v", err)
		}
		eu.Heal()
		time.Sleep(15 * time.Second)
		wantAdjustment(t, edge.Adjustment{Amount: 9000})(keys.RevokeTopUp(ctx, "plain", "k", "pay-1"))
		// The zero time is that of a decision that has charged nothing.
		if _, err := atHome.Keys().Refund(ctx, "plain", "k", 1, edge.RefundOptions{}); !errors.Is(err, edge.ErrInvalid) {
			t.Errorf("a refund with the zero time: got %v, want %v", err, edge.ErrInvalid)
		}
		today := edge.RefundOptions{ChargedAt: d.ChargedAt}
		wantAdjustment(t, edge.Adjustment{Amount: 1})(atHome.Keys().Refund(ctx, "plain", "k", 1, today))
		if got := admitAt(t, eu.Nodes[0], "plain", 10); got != 3 {
			t.Errorf("%d more requests are admitted, want 3", got)
		}
	})
}
