package rpc_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/security/access"
)

// The role support is confined to its policies, and its resets are audited. Those of applications are not.
func TestKeysAndRoles(t *testing.T) {
	t.Parallel()
	certs := newCertificates(t)
	n := startSecure(t, certs, 1, `version: 2
policies:
  api: {limit: 10, period: 1h, applicationRefunds: true, windows: {second: {strategy: gcra, limit: 5, period: 1s}}}
  api@other: {strategy: fixedWindow, limit: 10, period: 1h}
  other: {strategy: fixedWindow, limit: 10, period: 1h}
`, nil).leader()
	helpdesk := tkcoordv1.NewKeysClient(n.as(certs.of("helpdesk", access.Support, "api")))
	shop := tkcoordv1.NewKeysClient(n.as(certs.of("shop", access.Client, "api")))
	ctx := t.Context()
	for _, policy := range []string{"api", "other"} {
		_, getErr := helpdesk.GetKey(ctx, &tkcoordv1.GetKeyRequest{Policy: policy, Key: "ann"})
		_, listErr := helpdesk.ListKeys(ctx, &tkcoordv1.ListKeysRequest{Policy: policy})
		_, setErr := helpdesk.SetKeys(ctx, &tkcoordv1.SetKeysRequest{
			Policy: policy, Changes: []*tkcoordv1.KeyChange{{Key: "ann", Record: &tkcoordv1.KeyRecord{Unlimited: true}}},
		})
		_, resetErr := helpdesk.ResetKey(ctx, &tkcoordv1.ResetKeyRequest{Policy: policy, Key: "ann"})
		_, loginErr := shop.ResetKey(ctx, &tkcoordv1.ResetKeyRequest{Policy: policy, Key: "bob"})
		_, refundErr := shop.RefundKey(ctx, &tkcoordv1.RefundKeyRequest{Policy: policy, Key: "bob", Amount: 1, Now: true})
		_, topUpsErr := helpdesk.ListTopUps(ctx, &tkcoordv1.ListTopUpsRequest{Policy: policy})
		_, revokeErr := helpdesk.RevokeTopUp(ctx, &tkcoordv1.RevokeTopUpRequest{Policy: policy, Key: "ann", Reference: "r"})
		if want := map[string]string{"api": reason.UnknownReference, "other": reason.Forbidden}[policy]; reason.Of(revokeErr) != want {
			t.Errorf("RevokeTopUp under the policy %s: %v, want %s", policy, revokeErr, want)
		}
		for i, err := range []error{getErr, listErr, setErr, resetErr, loginErr, refundErr, topUpsErr} {
			if policy == "api" && err != nil || policy == "other" && reason.Of(err) != reason.Forbidden {
				t.Errorf("call %d under the policy %s: %v", i, policy, err)
			}
		}
	}
	for _, policy := range []string{"api@second", "api@other"} { // The permission for api covers no other name.
		_, err := helpdesk.GetKey(ctx, &tkcoordv1.GetKeyRequest{Policy: policy, Key: "ann"})
		if reason.Of(err) != reason.Forbidden {
			t.Errorf("GetKey under %s: %v", policy, err)
		}
	}
	for _, first := range []string{"", "api"} {
		_, err := helpdesk.SetKeys(ctx, &tkcoordv1.SetKeysRequest{Policy: first, Changes: []*tkcoordv1.KeyChange{
			{Policy: "api", Key: "ann", BlockForMs: 1000}, {Policy: "other", Key: "ann", BlockForMs: 1000},
		}})
		if reason.Of(err) != reason.Forbidden || !strings.Contains(err.Error(), "other") {
			t.Errorf("a change under a permitted and a forbidden policy: %v", err)
		}
	}
	found, err := helpdesk.LookUpKey(ctx, &tkcoordv1.LookUpKeyRequest{Key: "ann"})
	if err != nil || len(found.Statuses) != 1 || len(found.Unread) != 0 || !found.Statuses[0].Known {
		t.Errorf("LookUpKey returned %v, %v, want the key under api alone", found, err)
	}
	var audited []string
	n.node.Replica().Query(func(m *fsm.Machine) {
		m.Audits(0, func(r *fsm.AuditRecord) bool {
			if strings.HasPrefix(r.What, "key ") {
				audited = append(audited, strings.Join([]string{r.Who, r.Role, r.What, r.On}, " "))
			}
			return true
		})
	})
	if want := []string{"helpdesk support key set api ann", "helpdesk support key reset api ann"}; !slices.Equal(audited, want) {
		t.Errorf("the audit log has %q, want %q", audited, want)
	}
}

func TestOnlyOperatorsOfAllSharingPoliciesRelease(t *testing.T) {
	t.Parallel()
	certs := newCertificates(t)
	n := startSecure(t, certs, 1, `version: 2
policies:
  api: {limit: 10, period: 1h}
  other: {limit: 10, period: 1h, counter: api}
`, nil).leader()
	for i, tt := range []struct {
		role     access.Role
		policies []string
		want     string
	}{
		{access.Support, nil, reason.Forbidden},
		{access.Operator, []string{"api"}, reason.Forbidden},
		{access.Operator, []string{"api", "other"}, ""},
	} {
		keys := tkcoordv1.NewKeysClient(n.as(certs.of(fmt.Sprint("caller", i), tt.role, tt.policies...)))
		_, err := keys.ReleaseAssumed(t.Context(), &tkcoordv1.ReleaseAssumedRequest{Policy: "api"})
		if reason.Of(err) != tt.want || (err == nil) != (tt.want == "") {
			t.Errorf("%+v: %v", tt, err)
		}
	}
}
