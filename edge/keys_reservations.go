package edge

import (
	"context"
	"fmt"
	"iter"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A ReservationStatus describes a reservation that is neither settled nor canceled.
type ReservationStatus struct {
	// ID names the reservation in [Keys.CancelReservation].
	ID string
	// Caller has made the reservation. It is empty for a caller without an identity.
	Caller string
	// ExpiresAt is on the cluster clock. Expired is true if that time has passed, and the estimates were charged.
	ExpiresAt time.Time
	Expired   bool
	// Estimates has the parts that the listing selects. The reservation may have others.
	Estimates []Estimate
}

// An Estimate is a part of a reservation that is not final. A long key is shortened; see [Keys.WithStoredNames].
type Estimate struct {
	Policy, Key string
	Cost        int64
}

// Reservations iterates over the open reservations that have an estimate under a policy, and over the expired ones that a
// settlement can still correct, oldest first. It fetches them in pages. An error ends the iteration.
func (k *Keys) Reservations(ctx context.Context, policy string) iter.Seq2[ReservationStatus, error] {
	return k.listReservations(ctx, policy, nil, false)
}

// ReservationsOf is like [Keys.Reservations] for one key.
func (k *Keys) ReservationsOf(ctx context.Context, policy, key string) iter.Seq2[ReservationStatus, error] {
	sent, shortened := k.sentKey(key)
	return k.listReservations(ctx, policy, &sent, shortened)
}

func (k *Keys) listReservations(ctx context.Context, policy string, key *string, shortened bool) iter.Seq2[ReservationStatus, error] {
	return iteratePages(reservationStatusFromProto, func(token string) ([]*tkcoordv1.ReservationStatus, string, error) {
		req := &tkcoordv1.ListReservationsRequest{Policy: policy, Key: key, Shortened: shortened, PageToken: token}
		res, err := callKeys(ctx, k, policy, req, tkcoordv1.KeysClient.ListReservations)
		return res.GetReservations(), res.GetNextPageToken(), err
	})
}

func reservationStatusFromProto(r *tkcoordv1.ReservationStatus) ReservationStatus {
	s := ReservationStatus{ID: r.Id, Caller: r.Caller, ExpiresAt: time.UnixMilli(r.ExpiresAtMs), Expired: r.Expired}
	for _, x := range r.Estimates {
		s.Estimates = append(s.Estimates, Estimate{x.Policy, x.Key, x.Cost})
	}
	return s
}

// CancelReservation settles all estimates of any caller's reservation for 0. Its final parts stay charged, and a later
// settlement changes nothing. It may be repeated. After [ErrUnknownReservation] or [ErrSettled], nothing has changed.
// An edge that has cached a denial of one of the keys drops it when the cluster's notice arrives.
func (k *Keys) CancelReservation(ctx context.Context, id string) (Settlement, error) {
	if !printable(id) {
		return Settlement{}, fmt.Errorf("cancel %q: %w", abbreviate(id), ErrUnknownReservation)
	}
	req := &tkcoordv1.CancelReservationRequest{Id: id}
	return retryCall(ctx, k.cfg, max(k.cfg.AttemptTimeout, keyTimeout), func(ctx context.Context) (Settlement, error) {
		res, err := callService(ctx, k.nodes, req, tkcoordv1.NewKeysClient, tkcoordv1.KeysClient.CancelReservation)
		return settlementFromProto(res.GetSettlement()), err
	})
}
