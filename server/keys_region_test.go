package server_test

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// A region forwards what a client may do, and sends the caller to the root for the rest.
func TestKeysAPIInARegion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		policies := strings.Replace(keysAPIPolicies, "login: {", "login: {applicationRefunds: true, ", 1)
		root := newKeysAPITest(outer, testcluster.NewCluster(outer, policies))
		t := newKeysAPITest(outer, root.cluster.NewRegion("eu", withSupportTokens(outer)))
		t.wantAdmitted("login", "ann", 3)
		if s := t.get("login", "ann"); s.Allowed || s.Used != 3 {
			t.Errorf("got %v, want 3 used units", s)
		}
		for _, ctx := range []context.Context{t.Context(), t.asSupport("helpdesk")} {
			t.must(t.keys.ResetKey(ctx, &tkcoordv1.ResetKeyRequest{Policy: "login", Key: "ann"}))
			t.wantAdmitted("login", "ann", 3)
		}
		_, setErr := t.set(limitChange("ann", 15))
		_, topUpErr := t.keys.TopUpKey(t.Context(), &tkcoordv1.TopUpKeyRequest{Policy: "api", Key: "ann", Amount: 1, Reference: "pay"})
		_, listErr := t.keys.ListKeys(t.Context(), &tkcoordv1.ListKeysRequest{Policy: "api"})
		for _, err := range []error{setErr, topUpErr, listErr} {
			if reason.Of(err) != reason.Region || !strings.Contains(err.Error(), "198.18.1.1:7700") {
				t.Errorf("got %v, want an error with the address of the root", err)
			}
		}
		t.cluster.ApplyPolicies("version: 2\npolicies:\n  own: {strategy: fixedWindow, limit: 1, period: 1h}\n")
		t.must(t.keys.TopUpKey(t.Context(), &tkcoordv1.TopUpKeyRequest{Policy: "own", Key: "ann", Amount: 1, Reference: "pay"}))
		t.wantAdmitted("own", "ann", 2)
		root.wantAudited("eu key reset login ann", "eu/helpdesk key reset login ann")
		t.wantAudited(`key topup own ann amount=1 reference="pay"`)
	})
}

// A CheckMany of which a home has admitted a key keeps the root's denial of another key. A home's own denial is decided anew.
func TestRetriesAtAHome(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		t := newKeysAPITest(outer, testcluster.NewCluster(outer, "policies: {credits: {limit: 100, period: month}}"))
		eu := newCounter(outer, t.cluster.NewRegion("eu"))
		t.wantAdmitted("credits", "bob", 100)
		eu.want("credits", "ann", 3, 3)
		time.Sleep(5 * time.Second)
		if s := t.get("credits", "ann"); s.Home == nil {
			t.Fatalf("got %v, want a home", s)
		}
		for _, isRetry := range []bool{false, true} {
			both := &throttlekitv1.CheckManyRequest{Policy: "credits", Keys: []string{"ann", "bob"}, IdempotencyKey: "both"}
			if res, err := eu.client.CheckMany(t.Context(), both); err != nil || !res.Decisions[0].Allowed || res.Decisions[1].Allowed {
				t.Errorf("retry %v: got %v, %v; want an admission and a denial", isRetry, res, err)
			}
			large := &throttlekitv1.CheckRequest{Policy: "credits", Key: "ann", Cost: 100, IdempotencyKey: "large"}
			if res, err := eu.client.Check(t.Context(), large); err != nil || res.Decision.Allowed != isRetry {
				t.Errorf("retry %v: got %v, %v", isRetry, res, err)
			}
			t.topUpCredits("ann", 4)
			t.topUpCredits("bob", 4)
		}
	})
}

// The root denies a request, and admits its retry 50 s later. The region, which has become the key's home, must not charge a
// further retry, although the first attempt is more than a minute old.
func TestRetriesAtALaterHome(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		t := newKeysAPITest(outer, testcluster.NewCluster(outer, "policies: {credits: {limit: 100, period: month}}"))
		eu := newCounter(outer, t.cluster.NewRegion("eu"))
		attempt := func(want bool) {
			t.Helper()
			req := &throttlekitv1.CheckRequest{Policy: "credits", Key: "ann", Cost: 5, IdempotencyKey: "once"}
			if res, err := eu.client.Check(t.Context(), req); err != nil || res.Decision.Allowed != want {
				t.Fatalf("got %v, %v; want allowed: %v", res, err, want)
			}
		}
		t.wantAdmitted("credits", "ann", 100)
		attempt(false)
		time.Sleep(50 * time.Second)
		t.must(t.keys.ResetKey(t.Context(), &tkcoordv1.ResetKeyRequest{Policy: "credits", Key: "ann"}))
		attempt(true)
		for range 10 {
			eu.want("credits", "ann", 1, 1)
			time.Sleep(3 * time.Second)
		}
		if s := t.get("credits", "ann"); s.Home == nil {
			t.Fatalf("got %v, want a home", s)
		}
		attempt(true)
		eu.want("credits", "ann", 100, 85)
	})
}
