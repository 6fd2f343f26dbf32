package server_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

const regionAccessPolicies = `version: 2
policies:
  shop: {limit: 100, period: day, fleetLeases: true}
  shop-login: {limit: 3, period: day, applicationRefunds: true}
  payroll: {limit: 100, period: day, fleetLeases: true}
  jobs: {concurrency: {limit: 1}}
`

// setAccess runs region add at a parent, and waits for the region to copy its policies.
func setAccess(t *testing.T, parent *testcluster.Cluster, name string, mayChangeKeys *bool, policies ...string) {
	t.Helper()
	req := &tkcoordv1.RegionsChangeRequest{Change: "add", Region: name, Policies: policies, MayChangeKeys: mayChangeKeys}
	if _, err := tkcoordv1.NewRegionsClient(parent.Leader().Conn()).Change(t.Context(), req); err != nil {
		t.Fatal(err)
	}
	time.Sleep(5 * time.Second)
}

// A rogueRegion sends what it likes to the root, as the region eu.
type rogueRegion struct {
	*keysAPITest // of the root
	client       tkcoordv1.RegionClient
	identity     *tkcoordv1.RegionIdentity
}

func newRogueRegion(t *testing.T, root *testcluster.Cluster, policies ...string) *rogueRegion {
	r := &rogueRegion{keysAPITest: newKeysAPITest(t, root), identity: &tkcoordv1.RegionIdentity{Region: "eu", ClusterId: "eu"}}
	r.client = tkcoordv1.NewRegionClient(followerOf(root).Conn())
	setAccess(t, root, "eu", nil, policies...)
	r.exchange(&tkcoordv1.RegionExchangeRequest{Exchange: &tkcoordv1.ExchangeRequest{Seq: 1}})
	return r
}

func (r *rogueRegion) exchange(req *tkcoordv1.RegionExchangeRequest) *tkcoordv1.RegionExchangeResponse {
	r.Helper()
	req.Identity, req.Exchange.Incarnation = r.identity, 1
	res, err := r.client.Exchange(r.Context(), req)
	r.must(res, err)
	time.Sleep(time.Second) // The followers apply the exchange.
	return res
}

// forward sends req as the operation and with the claims in c, and returns the reason of the error, or "".
func (r *rogueRegion) forward(c *tkcoordv1.Call, req proto.Message) string {
	r.Helper()
	c.Request, _ = proto.Marshal(req)
	stream, err := r.client.Forward(r.Context())
	r.must(stream, err)
	calls := []*tkcoordv1.ForwardedCall{{Call: c, TimeoutMs: 10_000}}
	r.must(nil, stream.Send(&tkcoordv1.ForwardRequest{Identity: r.identity, Calls: calls}))
	res, err := stream.Recv()
	r.must(res, err)
	var s spb.Status
	r.must(nil, proto.Unmarshal(res.Replies[0].Reply.Status, &s))
	if err := status.ErrorProto(&s); err != nil && reason.Of(err) == "" {
		r.Fatal(err)
	}
	return reason.Of(status.ErrorProto(&s))
}

// These are the numbers of some operations in a Call.
const (
	opCheck, opAdmit, opRelease, opAcquire, opGetKey, opSetKeys, opTopUp = 1, 5, 6, 11, 16, 17, 18
	opReset, opRefund, opRevoke, opCancel, opSignOut                     = 19, 20, 23, 24, 26
	opPause, opRenewTickets                                              = 27, 28
)

func chargeOf(policies ...string) *tkcoordv1.ChargeRequest {
	req := &tkcoordv1.ChargeRequest{}
	for _, name := range policies {
		req.Parts = append(req.Parts, &tkcoordv1.ChargePart{Policy: name, Key: "k", Cost: 1})
	}
	return req
}

func TestRootBelievesNoClaimOfARegion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := newRogueRegion(t, testcluster.NewCluster(t, regionAccessPolicies, testcluster.WithNodes(3)), "shop*")
		r.wantAdmitted("shop", "k", 100)
		r.wantAdmitted("shop-login", "k", 3)
		slot, err := r.limiter.Admit(t.Context(), &throttlekitv1.AdmitRequest{Policy: "jobs"})
		r.must(slot, err)
		refund, ofEnvoy := &tkcoordv1.RefundKeyRequest{
			Policy: "shop", Key: "k", Amount: 5, Now: true,
		}, []*tkcoordv1.PartLimits{{Requested: 1000}}
		reset := &tkcoordv1.ResetKeyRequest{Policy: "shop", Key: "k"}
		for i, tt := range []struct {
			call *tkcoordv1.Call
			req  proto.Message
			want string
		}{
			{&tkcoordv1.Call{Operation: opReset}, reset, reason.RefundNotAllowed},
			{&tkcoordv1.Call{Operation: opReset, Limits: ofEnvoy}, reset, reason.RefundNotAllowed},
			{&tkcoordv1.Call{Operation: opRefund}, refund, reason.RefundNotAllowed},
			{&tkcoordv1.Call{Operation: opRefund, Limits: ofEnvoy}, refund, reason.RefundNotAllowed},
			{&tkcoordv1.Call{Operation: opCheck, Limits: ofEnvoy}, chargeOf("shop"), reason.Forbidden},
			{&tkcoordv1.Call{Operation: opCheck}, chargeOf("shop", "payroll"), reason.Forbidden},
			{&tkcoordv1.Call{Operation: opGetKey}, &tkcoordv1.GetKeyRequest{Policy: "payroll", Key: "k"}, reason.Forbidden},
			{&tkcoordv1.Call{Operation: opAdmit}, &throttlekitv1.AdmitRequest{Policy: "jobs"}, reason.Forbidden},
			{&tkcoordv1.Call{Operation: opAcquire}, &tkcoordv1.AcquireRequest{Policy: "jobs"}, reason.Forbidden},
			{&tkcoordv1.Call{Operation: opRelease}, &throttlekitv1.ReleaseRequest{LeaseId: slot.LeaseId}, reason.Forbidden},
			{
				&tkcoordv1.Call{Operation: opRelease, Policies: []string{"jobs"}},
				&throttlekitv1.ReleaseRequest{LeaseId: slot.LeaseId}, reason.Forbidden,
			},
			{&tkcoordv1.Call{Operation: opSetKeys}, &tkcoordv1.SetKeysRequest{Policy: "shop"}, reason.Region},
			{&tkcoordv1.Call{Operation: opTopUp}, &tkcoordv1.TopUpKeyRequest{
				Policy: "shop", Key: "k", Amount: 5, Reference: "pay",
			}, reason.Region},
			{&tkcoordv1.Call{Operation: opRevoke}, &tkcoordv1.RevokeTopUpRequest{Policy: "shop", Key: "k", Reference: "r"}, reason.Region},
			{&tkcoordv1.Call{Operation: opCancel}, &tkcoordv1.CancelReservationRequest{}, reason.Region},
			{&tkcoordv1.Call{Operation: opSignOut}, &tkcoordv1.SignOutRequest{Caller: "ann"}, reason.Region},
			{&tkcoordv1.Call{Operation: opRenewTickets}, &tkcoordv1.RenewTicketsRequest{}, reason.Region},
			{&tkcoordv1.Call{Operation: opPause}, &tkcoordv1.PauseKeyRequest{Policy: "payroll", Key: "k"}, reason.Forbidden},
		} {
			if got := r.forward(tt.call, tt.req); got != tt.want {
				t.Errorf("call %d, %T: got the reason %q, want %s", i, tt.req, got, tt.want)
			}
		}
		r.wantAdmitted("shop", "k", 0)

		forged := &tkcoordv1.AuditRecord{Caller: "ann", Role: "operator", Action: "member remove", Target: "n1"}
		for _, c := range []*tkcoordv1.Call{{}, {ByApplication: true}, {Audit: forged}} {
			c.Operation = opReset
			if got := r.forward(c, &tkcoordv1.ResetKeyRequest{Policy: "shop-login", Key: "k"}); got != "" {
				t.Errorf("a reset under applicationRefunds: %s", got)
			}
			r.wantAdmitted("shop-login", "k", 3)
		}
		r.wantAudited("eu key reset shop-login k", "eu key reset shop-login k", "eu/ann key reset shop-login k")
	})
}

func TestExchangeOfAConfinedRegion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := newRogueRegion(t, testcluster.NewCluster(t, regionAccessPolicies, testcluster.WithNodes(3)), "shop*")
		ask := func(policy string) fsm.Ask { return fsm.Ask{{Policy: policy, Key: "home", Cost: 1}} }
		res := r.exchange(&tkcoordv1.RegionExchangeRequest{
			Exchange: &tkcoordv1.ExchangeRequest{
				Seq:                2,
				LeaseRequests:      []*tkcoordv1.LeaseRequest{{Policy: "shop", Need: 5, Want: 5}, {Policy: "payroll", Need: 5, Want: 5}},
				ConcurrencyReports: []*tkcoordv1.ConcurrencyReport{{Policy: "jobs"}},
			},
			Delegations: (&fsm.HomeRequest{Asks: []fsm.Ask{ask("shop"), ask("payroll")}}).Encode(),
		})
		leases := res.Exchange.LeaseResponses
		if leases[0].Granted != 5 || leases[1].Problem == nil || res.Exchange.Shares[0].Problem == nil {
			t.Errorf("got %v, want only a lease under shop", res.Exchange)
		}
		homes, err := fsm.DecodeHomeReply(res.Delegations)
		if err != nil || len(homes.Delegations) != 1 || homes.Delegations[0].Policy != "shop" {
			t.Errorf("got the delegations %+v and %v, want one under shop", homes.Delegations, err)
		}
		r.wantAdmitted("shop", "k", 100)
		r.wantAdmitted("payroll", "k", 100)
	})
}

func inheritedPolicies(c *testcluster.Cluster) (names []string) {
	c.Leader().Server().Node().Replica().Query(func(m *fsm.Machine) {
		_, all := m.Policies()
		for i := range all {
			names = append(names, all[i].Name)
		}
	})
	return names
}

// A region that loses a policy and gets it back admits no more than the limit, and returns its keys.
func TestRegionLosesAndRegainsAPolicy(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, regionAccessPolicies+`
  hr: {limit: 100, period: 1m}
  leased: {limit: 1000, period: day, leasing: {batch: 300}}
`)
		eu := root.NewRegion("eu")
		paris := eu.NewRegion("paris")
		atRoot, inEU := newKeysAPITest(t, root), newKeysAPITest(t, eu)
		admitted := 0
		for range 10 {
			admitted += admitAt(t, eu.Leader(), "leased", 20)
			inEU.must(inEU.limiter.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "payroll", Key: "k"}))
			time.Sleep(100 * time.Millisecond)
		}
		if home := atRoot.get("payroll", "k").GetHome().GetRegion(); home != "eu" {
			t.Fatalf("the home of the key is %q", home)
		}

		setAccess(t, root, "eu", nil, "shop*")
		for _, region := range []*testcluster.Cluster{eu, paris} {
			if got := inheritedPolicies(region); !slices.Contains(got, "shop") || slices.Contains(got, "payroll") {
				t.Errorf("a region has the policies %q", got)
			}
			for _, policy := range []string{"payroll", "hr"} {
				req := &throttlekitv1.CheckRequest{Policy: policy, Key: "k"}
				if res, err := newKeysAPITest(t, region).limiter.Check(t.Context(), req); err == nil {
					t.Errorf("a region has decided a request under %s: %v", policy, res)
				}
			}
		}
		atRoot.wantAdmitted("payroll", "k", 90)
		setAccess(t, root, "eu", nil) // The region stays confined.
		if got := inheritedPolicies(eu); slices.Contains(got, "payroll") {
			t.Errorf("the region has the policies %q", got)
		}
		time.Sleep(2 * time.Minute)
		atRoot.wantAdmitted("hr", "k", 100)

		setAccess(t, root, "eu", nil, "*")
		for range 100 {
			admitted += admitAt(t, eu.Leader(), "leased", 20)
			time.Sleep(100 * time.Millisecond)
		}
		if admitted <= 200 || admitted > 1000 {
			t.Errorf("the region has admitted %d requests under a limit of 1000", admitted)
		}
	})
}

// Every cluster on the way to the root must allow a change, and each names the region from which it has come.
func TestStaffOfNestedRegions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, regionAccessPolicies)
		eu := root.NewRegion("eu")
		paris := newKeysAPITest(t, eu.NewRegion("paris", withSupportTokens(t)))
		var audited []string
		for i, tt := range []struct{ euMay, parisMay bool }{{false, false}, {true, false}, {false, true}, {true, true}} {
			setAccess(t, root, "eu", &tt.euMay)
			setAccess(t, eu, "paris", &tt.parisMay)
			ctx, key := paris.asSupport("helpdesk"), fmt.Sprint("k", i)
			paris.wantAdmitted("shop", key, 100)
			_, ofApplication := paris.keys.ResetKey(paris.asSupport("shop"), &tkcoordv1.ResetKeyRequest{Policy: "shop", Key: key})
			_, refundErr := paris.keys.RefundKey(ctx, &tkcoordv1.RefundKeyRequest{Policy: "shop", Key: key, Amount: 1, Now: true})
			_, topUpErr := paris.keys.TopUpKey(ctx, &tkcoordv1.TopUpKeyRequest{Policy: "shop", Key: key, Amount: 2, Reference: "pay"})
			_, setErr := paris.keys.SetKeys(ctx, &tkcoordv1.SetKeysRequest{
				Policy: "shop", Changes: []*tkcoordv1.KeyChange{{Key: key, Record: &tkcoordv1.KeyRecord{Limit: new(int64(104))}}},
			})
			got := []string{reason.Of(ofApplication), reason.Of(refundErr), reason.Of(topUpErr), reason.Of(setErr)}
			want, more := []string{reason.RefundNotAllowed, reason.RefundNotAllowed, reason.Region, reason.Region}, 0
			if tt.euMay && tt.parisMay {
				want, more = []string{reason.RefundNotAllowed, "", "", ""}, 7
				for _, change := range []string{
					"refund shop k3 amount=1", `topup shop k3 amount=2 reference="pay"`, "set shop k3 limit=104",
				} {
					audited = append(audited, "eu/paris/helpdesk key "+change)
				}
			}
			if !slices.Equal(got, want) {
				t.Errorf("%+v: got the reasons %q, want %q", tt, got, want)
			}
			paris.wantAdmitted("shop", key, more)
		}
		newKeysAPITest(t, root).wantAudited(audited...)
	})
}

// The root does not rely on a region to have checked the time of a refund and the reference of a top-up.
func TestRootChecksAdjustmentsOfARegion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, regionAccessPolicies, testcluster.WithNodes(3))
		r := newRogueRegion(t, root)
		setAccess(t, root, "eu", new(true))
		r.wantAdmitted("shop", "k", 100)
		for operation, req := range map[uint32]proto.Message{
			opRefund: &tkcoordv1.RefundKeyRequest{Policy: "shop", Key: "k", Amount: 1},
			opTopUp:  &tkcoordv1.TopUpKeyRequest{Policy: "shop", Key: "k", Amount: 1},
		} {
			if got := r.forward(&tkcoordv1.Call{Operation: operation}, req); got != reason.Invalid {
				t.Errorf("%T: got the reason %q, want %s", req, got, reason.Invalid)
			}
		}
		r.wantAdmitted("shop", "k", 0)
	})
}

// The resets that a region makes for each login displace no record of its staff.
func TestLoginsInARegionDisplaceNoRecords(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, regionAccessPolicies, testcluster.WithNodes(3))
		r := newRogueRegion(t, root)
		setAccess(t, root, "eu", new(true))
		r.forward(&tkcoordv1.Call{Operation: opTopUp}, &tkcoordv1.TopUpKeyRequest{Policy: "shop", Key: "k", Amount: 1, Reference: "pay"})
		node, long := root.Leader().Server().Node(), strings.Repeat("x", fsm.MaxNoteLen)
		note := fsm.AuditNote{Who: long, From: long, Node: long, On: long, Before: long, After: long, Message: long, What: "login"}
		reset := &fsm.AdjustKey{Policy: "shop-login", Key: "k", Kind: fsm.Reset, ByApplication: true}
		for range 1500 { // Their records exceed the default bound of 4 MiB.
			r.must(node.Propose(t.Context(), fsm.OnBehalfOf(fsm.RegionOwner("eu"), &fsm.Audited{Command: reset, Note: note})))
		}
		r.wantAudited(`eu key topup shop k amount=1 reference="pay"`)
	})
}
