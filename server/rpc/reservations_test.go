package rpc_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/security/access"
)

// Support staff cancel a reservation only if all of its estimates are under their policies, and each cancellation is audited once.
func TestReservationsAndRoles(t *testing.T) {
	t.Parallel()
	certs, ctx := newCertificates(t), t.Context()
	c := startSecure(t, certs, 3, `version: 2
policies:
  api: {strategy: gcra, limit: 10, period: 1h, windows: {day: {strategy: gcra, limit: 50, period: 24h}}}
  other: {strategy: gcra, limit: 10, period: 1h}
`, nil)
	shop := c.leader().as(certs.of("shop", access.Client))
	atLeader := tkcoordv1.NewKeysClient(c.leader().as(certs.of("helpdesk", access.Support, "api")))
	atFollower := tkcoordv1.NewKeysClient(c.follower().as(certs.of("helpdesk", access.Support, "api")))
	var id string
	for _, isOutOfScope := range []bool{true, false} {
		res, err := tkcoordv1.NewChargesClient(shop).Charge(ctx, &tkcoordv1.ChargeRequest{
			Reservation: &tkcoordv1.ReservationTerms{},
			Parts: []*tkcoordv1.ChargePart{
				{Policy: "api", Key: "ann", Cost: 3, Estimate: true}, {Policy: "other", Cost: 1, Estimate: isOutOfScope},
			},
		})
		if err != nil {
			t.Fatal(err)
		}
		id = res.ReservationId
		for i, keys := range []tkcoordv1.KeysClient{tkcoordv1.NewKeysClient(shop), atFollower, atLeader} {
			_, err := keys.CancelReservation(ctx, &tkcoordv1.CancelReservationRequest{Id: id})
			if isForbidden := isOutOfScope || i == 0; isForbidden && reason.Of(err) != reason.Forbidden || !isForbidden && err != nil {
				t.Errorf("caller %d, with an estimate under another policy: %t: %v", i, isOutOfScope, err)
			}
		}
	}
	res, err := atFollower.ListReservations(ctx, &tkcoordv1.ListReservationsRequest{Policy: "api"})
	if all := res.GetReservations(); len(all) != 1 || len(all[0].Estimates) != 1 || !strings.Contains(all[0].Caller, "shop") {
		t.Errorf("got %v, %v, want the shop's first reservation without the other policy", res, err)
	}
	if _, err := atFollower.ListReservations(ctx, &tkcoordv1.ListReservationsRequest{Policy: "other"}); reason.Of(err) != reason.Forbidden {
		t.Errorf("the list of another policy: %v", err)
	}
	var audited []string
	c.leader().node.Replica().Query(func(m *fsm.Machine) {
		m.Audits(0, func(r *fsm.AuditRecord) bool {
			if r.What == "key reservation cancel" && !r.Denied {
				audited = append(audited, strings.Join([]string{r.Who, r.On, r.Before}, ": "))
			}
			return true
		})
	})
	if want := []string{"helpdesk: api ann: id=" + id + ", api ann estimate=3"}; !slices.Equal(audited, want) {
		t.Errorf("the audit log has %q, want %q", audited, want)
	}
}
