package server_test

import (
	"crypto/rand"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/policy"
)

const balancePolicies = `version: 2
policies:
  credits: {limit: 0, period: never, failOpen: false}
domains:
  shop:
    user: {policy: credits, prepaid: true}
`

func (t *keysAPITest) topUpCredits(key string, amount int64) {
	t.Helper()
	t.must(t.keys.TopUpKey(t.Context(), &tkcoordv1.TopUpKeyRequest{Policy: "credits", Key: key, Amount: amount, Reference: rand.Text()}))
}

func TestBalanceInTheSDK(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		t := newKeysAPITest(outer, testcluster.NewCluster(outer, balancePolicies))
		e, ctx := t.cluster.NewEdge(), t.Context()
		credits := e.Limiter("credits")
		credits.TryAllow("ann", 1) // The cluster refuses the lease, which must not affect checks.
		time.Sleep(2 * time.Second)
		for _, source := range []edge.Source{edge.FromExchange, edge.FromRefusal} {
			want := edge.Decision{Reason: edge.ReasonInsufficientBalance, Source: source}
			if d, err := credits.Check(ctx, "ann", 1); err != nil || d != want {
				t.Errorf("got %+v, %v; want %+v", d, err, want)
			}
		}
		if err := credits.Wait(ctx, "ann", 1); !errors.Is(err, edge.ErrNeverAllowed) {
			t.Errorf("Wait for an empty balance: %v", err)
		}

		t.must(nil, e.Keys().TopUp(ctx, "credits", "ann", 100_000, "payment"))
		for i := range 300 {
			if !credits.Allow(ctx, "ann", 1) {
				t.Fatalf("request %d after the top-up was denied", i)
			}
		}
		if s := t.get("credits", "ann"); s.Used != 300 || s.Leased != 0 || s.ResetAtMs != 0 {
			t.Errorf("got %v, want 300 used units, no lease and no reset time", s)
		}
		time.Sleep(2 * time.Second)
		t.must(e.Meter("credits").Check(ctx, "ann", 700))
		time.Sleep(time.Second)
		if left, known := e.Meter("credits").Remaining("ann"); left != 99_000 || !known {
			t.Errorf("the meter has %d left (known: %v), want 99000", left, known)
		}
		t.must(e.Meter("credits").Check(ctx, "ann", 99_007))
		if s := t.get("credits", "ann"); !strings.Contains(s.Explanation, "overdrawn by 7") {
			t.Errorf("got %v, want a debt of 7", s)
		}
		if err := e.Keys().Reset(ctx, "credits", "ann"); !errors.Is(err, edge.ErrUnsupported) {
			t.Errorf("a reset: %v", err)
		}
	})
}

// An edge that fails open does not admit a key whose balance it knows to be empty.
func TestBalanceStaysEmptyInAnOutage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := testcluster.NewCluster(t, "policies: {credits: {limit: 0, period: never}}")
		cfg := cluster.EdgeConfig()
		cfg.Fail = edge.FailOpen
		e, err := edge.Open(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer e.Abandon()
		credits := e.Limiter("credits")
		time.Sleep(2 * time.Second)
		credits.Allow(t.Context(), "ann", 1)
		cluster.Partition()
		for range 10 {
			if !credits.Allow(t.Context(), "bob", 1) {
				t.Fatal("the edge does not fail open")
			}
			time.Sleep(time.Second)
		}
		if d, _ := credits.Check(t.Context(), "ann", 1); d.Allowed || d.Reason != edge.ReasonInsufficientBalance {
			t.Errorf("got %+v, want the earlier denial", d)
		}
	})
}

func TestBalanceInEnvoy(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		t := newKeysAPITest(outer, testcluster.NewCluster(outer, balancePolicies))
		t.topUpCredits("ann", 2)
		conn, entries := t.cluster.EnvoyConn(), []*envoyv1.Entry{{Key: "user", Value: []byte("ann")}}
		for i, left := range []uint32{1, 0, 0} {
			req := &envoyv1.RateLimitRequest{Domain: "shop", Descriptors: []*envoyv1.Descriptor{{Entries: entries}}}
			res := new(envoyv1.RateLimitResponse)
			t.must(nil, conn.Invoke(t.Context(), envoyv1.ShouldRateLimit, req, res))
			s := res.Statuses[0]
			if (s.Code == envoyv1.Code_CODE_OK) != (i < 2) || s.LimitRemaining != left || s.DurationUntilReset != nil {
				t.Errorf("request %d: got %v, want %d left and no reset time", i, s, left)
			}
		}
	})
}

// A key that was delegated under a quota gets exactly its top-ups once the policy is a balance, and gets no home again.
func TestBalanceInARegion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		t := newKeysAPITest(outer, testcluster.NewCluster(outer, "policies: {credits: {limit: 100, period: month}}"))
		eu := newCounter(outer, t.cluster.NewRegion("eu"))
		spendSlowly := func(wantHome bool) {
			t.Helper()
			for range 5 {
				eu.want("credits", "ann", 1, 1)
				time.Sleep(time.Minute)
			}
			if s := t.get("credits", "ann"); (s.Home != nil) != wantHome {
				t.Fatalf("got %v; want a home: %v", s, wantHome)
			}
		}
		spendSlowly(true)
		t.cluster.ApplyPolicies("policies: {credits: {limit: 0, period: never, failOpen: false}}")
		t.topUpCredits("ann", 60)
		spendSlowly(false)
		eu.want("credits", "ann", 70, 55)

		t.cluster.Partition()
		time.Sleep(30 * time.Second)
		res, err := eu.client.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "credits", Key: "bob"})
		if d := res.GetDecision(); err != nil || d.Allowed || d.ResetAt != 0 || d.RetryAfterMs != 1000 {
			t.Errorf("without the root: got %v, %v; want a retry after a second", res, err)
		}
	})
}

func TestBalanceIsHeldUntilItIsReopened(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		root := testcluster.NewCluster(outer, balancePolicies)
		eu := root.NewRegion("eu")
		newKeysAPITest(outer, root).topUpCredits("ann", 5)
		root.Restore(root.Backup())
		time.Sleep(time.Minute)
		for _, cluster := range []*testcluster.Cluster{root, eu} {
			t := newKeysAPITest(outer, cluster)
			res, err := tkcoordv1.NewAdminClient(cluster.Conn()).GetPolicies(t.Context(), &tkcoordv1.GetPoliciesRequest{})
			if err != nil || len(res.Holds) != 1 ||
				!strings.Contains(health.Describe(health.OfHold(res.Holds[0])), "until it is reopened") {
				t.Errorf("got the holds %v, %v; want one without an end", res.GetHolds(), err)
			}
			if s := t.get("credits", "ann"); s.Reason != throttlekitv1.Reason_REASON_RECOVERING || s.RetryAfterMs != 0 || s.ResetAtMs != 0 {
				t.Errorf("got %v, want a hold without times", s)
			}
		}
		t := newKeysAPITest(outer, root)
		admin := tkcoordv1.NewAdminClient(root.Conn())
		t.must(admin.ReopenPolicies(t.Context(), &tkcoordv1.ReopenPoliciesRequest{Names: []string{"credits"}}))
		t.wantAdmitted("credits", "ann", 5)
	})
}

const paidPreviewPolicies = `version: 2
policies:
  tokens: {limit: 100, period: day, then: credits, applicationRefunds: true}
  images: {limit: 10, period: day, then: credits}
  credits: {limit: 0, period: never}
`

// The edges of the root and of a region repeat a denial for a second, unless the key's balance changes.
func TestChangeOfABalanceEndsCachedDenials(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		t := newKeysAPITest(outer, testcluster.NewCluster(outer, paidPreviewPolicies, testcluster.WithNodes(3)))
		ctx, shop := t.Context(), t.cluster.NewEdge()
		for key, e := range map[string]*edge.Edge{"ann": t.cluster.NewEdge(), "bob": t.cluster.NewRegion("eu").NewEdge()} {
			images := e.Limiter("images")
			t.topUpCredits(key, 5)
			t.must(shop.Limiter("tokens").Check(ctx, key, 105))
			t.must(images.Check(ctx, key, 10))
			for _, change := range []func(){
				func() { t.topUpCredits(key, 5) },
				func() { t.must(shop.Keys().Refund(ctx, "tokens", key, 5, edge.RefundOptions{Now: true})) },
			} {
				time.Sleep(2 * time.Second)
				images.Allow(ctx, key, 5)
				if d, err := images.Check(ctx, key, 5); err != nil || d.Source != edge.FromRefusal {
					t.Fatalf("%s: got %+v, %v; want a cached denial", key, d, err)
				}
				change()
				time.Sleep(100 * time.Millisecond)
				if d, err := images.Check(ctx, key, 5); err != nil || !d.Allowed || d.FromBalance != 5 {
					t.Errorf("%s: got %+v, %v; want 5 units from the balance", key, d, err)
				}
			}
		}
	})
}

func TestLateCorrectionsReachTheBalance(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		t := newKeysAPITest(outer, testcluster.NewCluster(outer, paidPreviewPolicies))
		ctx, e := t.Context(), t.cluster.NewEdge()
		t.topUpCredits("ann", 500)
		charged, err := e.Limiter("tokens").Check(ctx, "ann", 130)
		t.must(nil, err)
		const want = "used 100 of its allowance of 100, and the balance credits has 470"
		if text := t.get("tokens", "ann").Explanation; !strings.Contains(text, want) {
			t.Errorf("the explanation is %q", text)
		}
		t.must(t.cluster.Leader().Server().Node().Propose(ctx, fsm.Step{To: clock.Millis(charged.ResetAt.UnixMilli())}))
		a, err := e.Keys().Refund(ctx, "tokens", "ann", 10, edge.RefundOptions{ChargedAt: charged.ChargedAt})
		if err != nil || a.ToBalance != 10 {
			t.Errorf("got %+v, %v; want 10 units to the balance", a, err)
		}
		s, err := e.Keys().Get(ctx, "tokens", "ann")
		if err != nil || s.Previous.Used != 100 || s.Previous.Drawn != 20 || s.Remaining != 580 {
			t.Errorf("got %+v, %v; want 20 units drawn in the previous period", s, err)
		}
	})
}

// One command charges an allowance and its balance, so the two must belong to one cluster.
func TestLocalAllowanceNeedsALocalBalance(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		eu := testcluster.NewCluster(t, paidPreviewPolicies).NewRegion("eu")
		f, _ := policy.Parse("local", []byte("policies: {videos: {limit: 5, period: day, then: credits}}"))
		applied, err := eu.Leader().Server().Node().Propose(t.Context(), fsm.Policies{Put: f.Policies, Local: true})
		if err != nil || applied.Err == nil || !strings.Contains(applied.Err.Error(), "a local balance") {
			t.Errorf("got %+v, %v; want a refusal", applied, err)
		}
		eu.ApplyPolicies("policies: {videos: {limit: 5, period: day, then: coins}, coins: {limit: 0, period: never}}")
		local := newKeysAPITest(t, eu)
		local.must(local.keys.TopUpKey(t.Context(), &tkcoordv1.TopUpKeyRequest{
			Policy: "coins", Key: "ann", Amount: 3, Reference: rand.Text(),
		}))
		local.wantAdmitted("videos", "ann", 8)
	})
}
