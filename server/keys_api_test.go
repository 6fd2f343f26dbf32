package server_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/fieldmaskpb"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
)

const keysAPIPolicies = `version: 2
policies:
  api: {strategy: fixedWindow, limit: 10, period: 1h, plans: {pro: {limit: 100}, team: {limit: 50}}, patterns: {"trial:*": {limit: 2}}}
  login: {strategy: gcra, limit: 3, period: 1h}
`

// A keysAPITest calls the Keys service of one node.
type keysAPITest struct {
	*testing.T
	cluster *testcluster.Cluster
	keys    tkcoordv1.KeysClient
	limiter throttlekitv1.RateLimiterClient
}

// newKeysAPITest connects to a follower of the cluster, or to its only node.
func newKeysAPITest(t *testing.T, cluster *testcluster.Cluster) *keysAPITest {
	leader := cluster.Leader()
	i := slices.IndexFunc(cluster.Nodes, func(n *testcluster.Node) bool { return n != leader })
	conn := cluster.Nodes[max(i, 0)].Conn()
	return &keysAPITest{T: t, cluster: cluster, keys: tkcoordv1.NewKeysClient(conn), limiter: throttlekitv1.NewRateLimiterClient(conn)}
}

func (t *keysAPITest) must(_ any, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// withSupportTokens gives the callers helpdesk and script the role support, shop the role client and web the role edge.
// Callers without a token may still do everything.
func withSupportTokens(t *testing.T) testcluster.Option {
	file := filepath.Join(t.TempDir(), "callers.yaml")
	err := os.WriteFile(file, []byte(`
- {name: nodes, role: node, token: the-token-of-the-nodes}
- {name: helpdesk, role: support, token: the-token-of-helpdesk}
- {name: script, role: support, token: the-token-of-script}
- {name: shop, role: client, token: the-token-of-shop}
- {name: web, role: edge, token: the-token-of-web}
`), 0o600)
	callers, openErr := access.OpenCallers(file, slog.New(slog.DiscardHandler))
	if err != nil || openErr != nil {
		t.Fatal(err, openErr)
	}
	return testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Callers, cfg.Lenient = callers, true })
}

// asSupport returns a context for the calls of a caller of withSupportTokens.
func (t *keysAPITest) asSupport(name string) context.Context {
	return metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer the-token-of-"+name)
}

// wantAdmitted sends requests until one is denied, and expects that want are admitted.
func (t *keysAPITest) wantAdmitted(policy, key string, want int) {
	t.Helper()
	for got := 0; ; got++ {
		res, err := t.limiter.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: policy, Key: key})
		t.must(res, err)
		if res.Decision.Allowed != (got < want) {
			t.Fatalf("request %d of %s: got %v, want %d admissions", got+1, key, res.Decision, want)
		}
		if !res.Decision.Allowed {
			return
		}
	}
}

func (t *keysAPITest) set(changes ...*tkcoordv1.KeyChange) (*tkcoordv1.SetKeysResponse, error) {
	return t.keys.SetKeys(t.Context(), &tkcoordv1.SetKeysRequest{Policy: "api", Changes: changes})
}

func (t *keysAPITest) get(policy, key string) *tkcoordv1.KeyStatus {
	t.Helper()
	res, err := t.keys.GetKey(t.Context(), &tkcoordv1.GetKeyRequest{Policy: policy, Key: key})
	t.must(res, err)
	return res.Status
}

// wantAudited expects that the leader has exactly these audit records of changes to keys.
func (t *keysAPITest) wantAudited(want ...string) {
	t.Helper()
	var got []string
	t.cluster.Leader().Server().Node().Replica().Query(func(m *fsm.Machine) {
		m.Audits(0, func(r *fsm.AuditRecord) bool {
			if strings.HasPrefix(r.What, "key ") {
				got = append(got, strings.TrimSpace(fmt.Sprint(r.Who, " ", r.What, " ", r.On, " ", r.After)))
			}
			return true
		})
	})
	if !slices.Equal(got, want) {
		t.Errorf("the audit log has %q, want %q", got, want)
	}
}

func limitChange(key string, limit int64) *tkcoordv1.KeyChange {
	return &tkcoordv1.KeyChange{Key: key, Record: &tkcoordv1.KeyRecord{Limit: &limit}}
}

// A key keeps its count through changes of its limit, a failover and a restart from snapshots. A retry
// at the next leader takes effect once, and leaves no second audit record.
func TestKeysAPIThroughFailures(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		snapshots := testcluster.WithServerConfig(func(c *server.Config) {
			c.Node.SnapshotThreshold, c.Node.SnapshotInterval = 8, 100*time.Millisecond
		})
		cluster := testcluster.NewCluster(outer, keysAPIPolicies, testcluster.WithNodes(3), snapshots)
		t := newKeysAPITest(outer, cluster)
		t.wantAdmitted("api", "ann", 10)
		t.must(t.set(limitChange("ann", 15)))
		t.wantAdmitted("api", "ann", 5)
		topUp := &tkcoordv1.TopUpKeyRequest{Policy: "api", Key: "ann", Amount: 3, IdempotencyKey: "invoice-1", Reference: "pay"}
		t.must(t.keys.TopUpKey(t.Context(), topUp))
		block := &tkcoordv1.SetKeysRequest{
			Policy: "api", Changes: []*tkcoordv1.KeyChange{{Key: "eve", BlockForMs: 30_000}}, IdempotencyKey: "b",
		}
		t.must(t.keys.SetKeys(t.Context(), block))
		blockedUntil := t.get("api", "eve").Record.GetBlockedUntilMs()

		first := cluster.Leader()
		first.Kill()
		if res, err := t.keys.TopUpKey(t.Context(), topUp); err != nil || res.Amount != 3 || res.Status.GetRemaining() != 3 {
			t.Fatalf("the retry got %v, %v; want 3 remaining units", res, err)
		}
		t.must(t.keys.SetKeys(t.Context(), block))
		t.wantAdmitted("api", "ann", 3)
		first.Start()
		time.Sleep(2 * time.Second) // The nodes take snapshots.
		for _, n := range cluster.Nodes {
			n.Kill()
		}
		for _, n := range cluster.Nodes {
			n.Start()
		}
		if cluster.Leader().Server().Node().Replica().LastRestoredAudit() == 0 {
			t.Error("the leader has not started from a snapshot")
		}
		t = newKeysAPITest(outer, cluster)
		s := t.get("api", "ann")
		if s.Limit != 15 || s.Used != 18 || s.ToppedUp != 3 || s.Reason != throttlekitv1.Reason_REASON_LIMIT ||
			s.Source != tkcoordv1.LimitSource_LIMIT_SOURCE_RECORD || !strings.Contains(s.Explanation, "has used 18 of its 18 units") {
			t.Errorf("after the restart: %v", s)
		}
		s = t.get("api", "eve")
		if s.Allowed || s.Record.GetBlockedUntilMs() != blockedUntil || !strings.Contains(s.Explanation, "blocked") {
			t.Errorf("got %v, want a block until %d", s, blockedUntil)
		}
		res, err := t.keys.RefundKey(t.Context(), &tkcoordv1.RefundKeyRequest{Policy: "api", Key: "ann", Amount: 2, Now: true})
		if res.GetAmount() != 2 {
			t.Fatalf("the refund got %v, %v", res, err)
		}
		t.wantAdmitted("api", "ann", 2)
		t.wantAudited("key set api ann limit=15", `key topup api ann amount=3 reference="pay"`, "key block api eve blocked=30s")
	})
}

func TestKeysAPIOnOneCluster(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]func(*keysAPITest){
		"bad requests": testBadKeyRequests, "partial updates": testPartialKeyUpdates, "lists": testKeyLists, "SDK": testKeysOfTheSDK,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				test(newKeysAPITest(t, testcluster.NewCluster(t, keysAPIPolicies, testcluster.WithNodes(3))))
			})
		})
	}
}

// A bad request gets the right code and names its fault. It changes nothing, and neither does its batch.
func testBadKeyRequests(t *keysAPITest) {
	want := func(err error, code codes.Code, text string) {
		t.Helper()
		if status.Code(err) != code || !strings.Contains(status.Convert(err).Message(), text) {
			t.Errorf("got %v, want %v with %q", err, code, text)
		}
	}
	type record = tkcoordv1.KeyRecord
	for text, bad := range map[string]*tkcoordv1.KeyChange{
		"limit: got 0":                   limitChange("b", 0),
		"limit: got -1":                  limitChange("b", -1),
		"limit: got 9223372036854775807": limitChange("b", math.MaxInt64),
		"weight: got NaN":                {Key: "b", Record: &record{Weight: new(math.NaN())}},
		"period_end_ms: got -1":          {Key: "b", Record: &record{PeriodEndMs: -1}},
		"block_for_ms: got -1":           {Key: "b", BlockForMs: -1},
		"expires_in_ms":                  {Key: "b", ExpiresInMs: math.MaxInt64},
		"update_mask":                    {Key: "b", UpdateMask: &fieldmaskpb.FieldMask{Paths: []string{"limti"}}},
		"only unblock":                   {Key: "b", UpdateMask: &fieldmaskpb.FieldMask{Paths: []string{"blocked"}}},
		"window: got":                    {Key: "b", Window: "day", Record: &record{Plan: "pro"}},
		"replaces the whole record":      {Key: "b", Window: "day", UpdateMask: &fieldmaskpb.FieldMask{Paths: []string{"*"}}},
		"event_time_ms: got -1":          {Key: "b", Unset: true, EventTimeMs: -1},
		"record: got nothing":            {Key: "b"},
		"unset":                          {Key: "b", Unset: true, Record: &record{Plan: "pro"}},
		"team":                           {Key: "b", Record: &record{Plan: "gold"}},
		`changes[1], key "b"`:            {Key: "b", Record: &record{Burst: new(int64(5))}},
	} {
		for _, validateOnly := range []bool{false, true} {
			_, err := t.keys.SetKeys(t.Context(), &tkcoordv1.SetKeysRequest{
				Policy: "api", Changes: []*tkcoordv1.KeyChange{limitChange("a", 5), bad}, ValidateOnly: validateOnly,
			})
			want(err, codes.InvalidArgument, text)
		}
	}
	for _, amount := range []int64{0, -3, math.MaxInt64} {
		_, err := t.keys.TopUpKey(t.Context(), &tkcoordv1.TopUpKeyRequest{Policy: "api", Key: "a", Amount: amount, Reference: "pay"})
		want(err, codes.InvalidArgument, fmt.Sprint("amount: got ", amount))
		_, err = t.keys.RefundKey(t.Context(), &tkcoordv1.RefundKeyRequest{Policy: "api", Key: "a", Amount: amount, Now: true})
		want(err, codes.InvalidArgument, fmt.Sprint("amount: got ", amount))
	}
	_, err := t.keys.TopUpKey(t.Context(), &tkcoordv1.TopUpKeyRequest{Policy: "api", Key: "a", Amount: 1})
	want(err, codes.InvalidArgument, "reference: got none, want a unique name")
	_, err = t.keys.RefundKey(t.Context(), &tkcoordv1.RefundKeyRequest{Policy: "api", Key: "a", Amount: 1})
	want(err, codes.InvalidArgument, `want the time in the charge's decision, or "now"`)
	_, err = t.keys.RefundKey(t.Context(), &tkcoordv1.RefundKeyRequest{
		Policy: "api", Key: "a", Amount: 1, ChargedAtMs: time.Now().UnixMilli(), Now: true,
	})
	want(err, codes.InvalidArgument, "want only one of them")
	_, err = t.keys.TopUpKey(t.Context(), &tkcoordv1.TopUpKeyRequest{Policy: "login", Key: "a", Amount: 1, Reference: "pay"})
	want(err, codes.Unimplemented, "login")
	_, err = t.keys.GetKey(t.Context(), &tkcoordv1.GetKeyRequest{Policy: "api", Key: "a", Plan: "gold"})
	want(err, codes.InvalidArgument, "pro")
	_, err = t.keys.GetKey(t.Context(), &tkcoordv1.GetKeyRequest{Policy: "nope", Key: "a"})
	want(err, codes.NotFound, "nope")
	_, err = t.keys.ResetKey(t.Context(), &tkcoordv1.ResetKeyRequest{Policy: "nope", Key: "a"})
	want(err, codes.NotFound, "nope")
	_, err = t.keys.SetKeys(t.Context(), &tkcoordv1.SetKeysRequest{Policy: "nope", Changes: []*tkcoordv1.KeyChange{limitChange("a", 5)}})
	want(err, codes.NotFound, "nope")
	_, err = t.keys.ListKeys(t.Context(), &tkcoordv1.ListKeysRequest{Policy: "nope"})
	want(err, codes.NotFound, "nope")
	_, err = t.keys.ListKeys(t.Context(), &tkcoordv1.ListKeysRequest{Policy: "api", PageToken: "?"})
	want(err, codes.InvalidArgument, "page_token")
	t.wantAdmitted("api", "a", 10)
	t.wantAudited()
}

// A change replaces only the parts of a record that it names.
func testPartialKeyUpdates(t *keysAPITest) {
	type record = tkcoordv1.KeyRecord
	mask := func(paths ...string) *fieldmaskpb.FieldMask { return &fieldmaskpb.FieldMask{Paths: paths} }
	for i, step := range []struct {
		change *tkcoordv1.KeyChange
		want   *record
	}{
		{&tkcoordv1.KeyChange{Record: &record{Limit: new(int64(15)), Note: "n"}}, &record{Limit: new(int64(15)), Note: "n"}},
		{&tkcoordv1.KeyChange{Record: &record{Plan: "pro"}}, &record{Plan: "pro", Limit: new(int64(15)), Note: "n"}},
		{&tkcoordv1.KeyChange{UpdateMask: mask("unlimited", "note")}, &record{Plan: "pro", Limit: new(int64(15))}},
		{&tkcoordv1.KeyChange{UpdateMask: mask("limit")}, &record{Plan: "pro"}},
		{&tkcoordv1.KeyChange{Record: &record{Blocked: true}}, &record{Plan: "pro", Blocked: true}},
		{&tkcoordv1.KeyChange{UpdateMask: mask("blocked", "plan")}, &record{Blocked: true}},
		{&tkcoordv1.KeyChange{Record: &record{Unlimited: true}, UpdateMask: mask("*")}, &record{Unlimited: true, Blocked: true}},
		{&tkcoordv1.KeyChange{Unblock: true}, &record{Unlimited: true}},
		{&tkcoordv1.KeyChange{Unset: true}, nil},
	} {
		step.change.Key = "ann"
		if res, err := t.set(step.change); err != nil || res.Changed != 1 || !proto.Equal(res.Status.GetRecord(), step.want) {
			t.Fatalf("step %d: got %v, %v; want the record %v", i, res, err, step.want)
		}
	}
	t.must(t.set(&tkcoordv1.KeyChange{Key: "ann", Unset: true})) // A change without an effect leaves no audit record.
	t.must(t.set(limitChange("a", 1), limitChange("b", 2)))
	t.must(t.set(limitChange("a", 3), &tkcoordv1.KeyChange{Policy: "login", Key: "a", BlockForMs: 1000}))
	t.wantAudited(`key set api ann limit=15 note="n"`, "key set api ann plan=pro", "key set api ann unlimited=false note=none",
		"key set api ann limit=none", "key block api ann blocked=forever", "key set api ann plan=none",
		"key set api ann plan=none unlimited=true windows=none note=none",
		"key unblock api ann", "key unset api ann", "key set api 2 changes", "key set api,login 2 changes")

	// No change can be hidden behind others.
	var batch []*tkcoordv1.KeyChange
	for i := range fsm.MaxKeyChanges {
		batch = append(batch, limitChange(fmt.Sprint("key", i), int64(1+i)))
	}
	t.must(t.set(batch...))
	admin := tkcoordv1.NewAdminClient(t.cluster.Conn())
	for filter, want := range map[string]int{"key set": fsm.MaxKeyChanges, "api key999": 1} {
		res, err := admin.GetAudit(t.Context(), &tkcoordv1.GetAuditRequest{Action: filter})
		if err != nil || len(res.Records) == 0 {
			t.Fatalf("the filter %q selects %v, %v", filter, res, err)
		}
		changes := res.Records[len(res.Records)-1].KeyChanges
		if len(changes) != want || changes[want-1].Key != "key999" || changes[want-1].After != "limit=1000" {
			t.Errorf("the filter %q selects the changes %v", filter, changes)
		}
	}
}

func testKeyLists(t *keysAPITest) {
	longKey := "c:" + strings.Repeat("x", 200)
	t.must(t.set(limitChange("c:2", 4), limitChange("c:1", 4), limitChange(longKey, 1), limitChange("d", 4)))
	t.wantAdmitted("api", longKey, 1)
	t.must(t.limiter.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "api", Key: "c:0", Cost: 5}))
	t.must(t.limiter.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "api", Key: "c:2", Cost: 3}))
	hashed := escrow.KeyOf(longKey)
	for selection, want := range map[tkcoordv1.KeySelection][]string{
		tkcoordv1.KeySelection_KEY_SELECTION_UNSPECIFIED:   {"c:1", "c:2", hashed},
		tkcoordv1.KeySelection_KEY_SELECTION_ALL:           {"c:0", "c:1", "c:2", hashed},
		tkcoordv1.KeySelection_KEY_SELECTION_NEAREST_LIMIT: {hashed, "c:2", "c:0"},
	} {
		var got []string
		for req := (&tkcoordv1.ListKeysRequest{Policy: "api", Prefix: "c:", Selection: selection, PageSize: 2}); ; {
			res, err := t.keys.ListKeys(t.Context(), req)
			t.must(res, err)
			for _, s := range res.Keys {
				got = append(got, s.Key)
			}
			req.PageToken = res.NextPageToken
			if req.PageToken == "" {
				break
			}
		}
		if !slices.Equal(got, want) {
			t.Errorf("%v: got %q, want %q", selection, got, want)
		}
	}
	change := limitChange(hashed, 3)
	change.Shortened = true
	t.must(t.set(change))
	t.wantAdmitted("api", longKey, 2)
}

// A change through an edge applies to that edge's next request, although it has cached a denial.
func testKeysOfTheSDK(t *keysAPITest) {
	ctx, e := t.Context(), t.cluster.NewEdge()
	keys, name := e.Keys(), "\xff"+strings.Repeat("ann", 50)
	then := func(err error, policy string, want int) {
		t.Helper()
		t.must(nil, err)
		got := 0
		for got <= want && e.Limiter(policy).Allow(ctx, name, 1) {
			got++
		}
		if got != want {
			t.Fatalf("the edge admitted %d requests, want %d", got, want)
		}
	}
	then(nil, "login", 3)
	then(keys.Reset(ctx, "login", name), "login", 3)
	then(nil, "api", 10)
	then(keys.Set(ctx, "api", name, edge.KeyRecord{Limit: 15}), "api", 5)
	then(keys.TopUp(ctx, "api", name, 3, "pay-1"), "api", 3)
	t.must(nil, keys.Block(ctx, "api", name, 0))
	refunded, err := keys.Refund(ctx, "api", name, 99, edge.RefundOptions{Now: true})
	then(err, "api", 0)
	then(keys.Unblock(ctx, "api", name), "api", 18)

	billing, err := edge.OpenKeys(t.cluster.EdgeConfig())
	t.must(billing, err)
	defer billing.Close()
	t.cluster.Leader().Kill()
	t.must(nil, billing.TopUp(ctx, "api", name, 1, "pay-2"))
	s, err := billing.Get(ctx, "api", name)
	if err != nil || refunded.Amount != 18 || s.Remaining != 1 || s.Record.Limit != 15 || s.Source != "record" {
		t.Errorf("got %+v, %v after a refund of %d", s, err, refunded.Amount)
	}
	t.must(billing.Apply(ctx, "api",
		edge.KeyChange{Key: name, Unset: true}, edge.KeyChange{Key: "b", Record: edge.KeyRecord{Plan: "pro"}}))
	var listed []string
	for s, err := range billing.List(ctx, "api", edge.KeyQuery{}) {
		t.must(s, err)
		listed = append(listed, fmt.Sprint(s.Key, " ", s.Limit))
	}
	if !slices.Equal(listed, []string{"b 100"}) {
		t.Errorf("the list is %q", listed)
	}
	_, badWindow := billing.TopUpWith(ctx, "api", name, 1, edge.TopUpOptions{Reference: "pay-3", Window: "\xff"})
	_, badPolicy := billing.Apply(ctx, "api", edge.KeyChange{Unset: true}, edge.KeyChange{Policy: "\xff", Unset: true})
	if !errors.Is(badWindow, edge.ErrInvalid) || !errors.Is(badPolicy, edge.ErrInvalid) {
		t.Errorf("names that are not UTF-8 gave %v and %v", badWindow, badPolicy)
	}
	if err := billing.TopUp(ctx, "api", name, -1, "pay-3"); !errors.Is(err, edge.ErrInvalid) {
		t.Errorf("a negative top-up: %v", err)
	}
	if err := billing.Unset(ctx, "nope", name); !errors.Is(err, edge.ErrUnknownPolicy) {
		t.Errorf("an unknown policy: %v", err)
	}
}

// A reset waits for the usage that a holder has not reported. If the holder stays silent, the reset still
// takes effect. In both cases it leaves one audit record, and a retry gets the same response.
func TestResetWaitsForARecall(t *testing.T) {
	t.Parallel()
	for name, want := range map[string]int64{"the holder answers": 7, "the holder is silent": 0} {
		t.Run(name, func(t *testing.T) {
			runDenialTest(t, limitsOfTen["fixedWindow"], spendByCheck, func(d *denialTest) {
				t, holder := newKeysAPITest(d.T, d.cluster), newManualHolder(d)
				if s := t.get("cached", "k"); s.Leased != 10 || len(s.Holders) != 1 || s.Holders[0].Name != "manual" {
					t.Errorf("got %v, want 10 units leased to the holder", s)
				}
				if want > 0 {
					go func() {
						<-holder.notices
						holder.exchange(&tkcoordv1.LeaseRequest{Used: want, Returned: 10 - want})
					}()
				}
				for range 2 {
					req := &tkcoordv1.ResetKeyRequest{Policy: "cached", Key: "k", IdempotencyKey: "r"}
					res, err := t.keys.ResetKey(t.asSupport("helpdesk"), req)
					if err != nil || res.Amount != want {
						t.Fatalf("got %v, %v; want a reset of %d units", res, err, want)
					}
				}
				if want > 0 {
					t.wantAdmitted("cached", "k", 10)
				}
				t.wantAudited("helpdesk key reset cached k")
			}, withSupportTokens(t))
		})
	}
}

// An application may reset and refund only where the policy allows it, also through a follower or a region.
func TestApplicationRefunds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		const policies = `version: 2
policies:
  paid: {limit: 3, period: 1h}
  login: {limit: 3, period: 1h, applicationRefunds: true}
`
		root := testcluster.NewCluster(outer, policies)
		region := root.NewRegion("eu", withSupportTokens(outer))
		setAccess(outer, root, "eu", new(true))
		for i, cluster := range []*testcluster.Cluster{
			testcluster.NewCluster(outer, policies, testcluster.WithNodes(3), withSupportTokens(outer)), region,
		} {
			t := newKeysAPITest(outer, cluster)
			for _, tt := range []struct {
				caller, policy, wantReason string
				afterRefund, afterReset    int
			}{
				{"shop", "paid", reason.RefundNotAllowed, 0, 0}, {"web", "paid", reason.RefundNotAllowed, 0, 0},
				{"shop", "login", "", 1, 3}, {"helpdesk", "paid", "", 1, 3},
			} {
				ctx, key := t.asSupport(tt.caller), fmt.Sprint(tt.caller, i)
				t.wantAdmitted(tt.policy, key, 3)
				_, refundErr := t.keys.RefundKey(ctx, &tkcoordv1.RefundKeyRequest{Policy: tt.policy, Key: key, Amount: 1, Now: true})
				t.wantAdmitted(tt.policy, key, tt.afterRefund)
				_, resetErr := t.keys.ResetKey(ctx, &tkcoordv1.ResetKeyRequest{Policy: tt.policy, Key: key})
				t.wantAdmitted(tt.policy, key, tt.afterReset)
				if reason.Of(refundErr) != tt.wantReason || reason.Of(resetErr) != tt.wantReason {
					t.Errorf("cluster %d, %+v: got %v and %v", i, tt, refundErr, resetErr)
				}
			}
		}
	})
}

// After a block, an admission lets the next excess begin another one. Other nodes still repeat their denials for a second.
func TestRepeatedDenialBeginsNoBlock(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := testcluster.NewCluster(t, "policies: {api: {limit: 10, period: month, blockFor: 5s}}", testcluster.WithNodes(3))
		const limit, blocked = throttlekitv1.Reason_REASON_LIMIT, throttlekitv1.Reason_REASON_BLOCKED
		for i, step := range []struct {
			node  int
			pause time.Duration
			cost  int64
			want  throttlekitv1.Reason
		}{
			{cost: 5}, {0, 0, 8, blocked}, {0, 6 * time.Second, 8, limit},
			{node: 1, cost: 1}, {0, 0, 8, limit}, {0, time.Second, 8, blocked},
		} {
			time.Sleep(step.pause)
			client := throttlekitv1.NewRateLimiterClient(cluster.Nodes[step.node].Conn())
			res, err := client.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "api", Key: "k", Cost: step.cost})
			if err != nil || res.Decision.Reason != step.want {
				t.Errorf("step %d: got %v, %v; want %v", i, res, err, step.want)
			}
		}
	})
}

func TestEventUnderManyPolicies(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const count = 250 // This is more than one page of a lookup.
		file, changes := "version: 2\npolicies:\n", make([]edge.KeyChange, count)
		for i := range changes {
			changes[i] = edge.KeyChange{Policy: fmt.Sprint("p", i), Key: "k", Record: edge.KeyRecord{Limit: 5}, EventTime: time.Now()}
			file += fmt.Sprintf("  p%d: {limit: 1, period: 1h}\n", i)
		}
		keys := testcluster.NewCluster(t, file, testcluster.WithNodes(3)).NewEdge().Keys()
		late := edge.KeyChange{Key: "k", Remove: []edge.KeyPart{edge.PartException}, EventTime: changes[0].EventTime.Add(-time.Second)}
		res, err := keys.Apply(t.Context(), "p0", append(changes, late)...)
		if err != nil || res.Changed != count || len(res.Ignored) != 1 || res.Ignored[0].Index != count {
			t.Fatalf("got %+v, %v", res, err)
		}
		all, err := keys.LookUp(t.Context(), "k")
		if err != nil || len(all) != count || slices.ContainsFunc(all, func(s edge.KeyStatus) bool { return s.Limit != 5 }) {
			t.Errorf("got %d statuses and %v, want %d with the limit 5", len(all), err, count)
		}
	})
}
