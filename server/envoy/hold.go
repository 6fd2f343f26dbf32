package envoy

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/strategy"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/envoy/descriptor"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/transport"
)

// This file makes and settles the reservations of rules with a hold; package descriptor says how they follow from the descriptors.

// holdField is the field of the dynamic metadata that has the text of a descriptor.Hold.
const holdField = "hold"

// isHoldDescriptor reports whether w returns a hold, and so makes its call a second call.
func isHoldDescriptor(w *envoyv1.Descriptor) bool {
	return len(w.Entries) > 0 && w.Entries[0].Key == policy.HoldKey
}

// findHold returns the hold that req returns, which may be zero, or nil if req is not a second call.
func findHold(req *envoyv1.RateLimitRequest) *descriptor.Hold {
	i := slices.IndexFunc(req.Descriptors, isHoldDescriptor)
	if i < 0 {
		return nil
	}
	return new(descriptor.ParseHold(string(req.Descriptors[i].Entries[0].Value)))
}

// ownerOf returns fsm.ReservationTerms.Owner for the holds of a domain. Only the Envoys that may use the domain can settle them.
func ownerOf(domain string) string {
	owner := incoming.Hash("envoy", domain)
	return string(owner[:])
}

// reserve decides the charge of a first call in a domain. It returns the hold, or nil if the charge has made no reservation.
//
// Envoy sends no second call for a first call that it has given up, and one without a hold if it has failed open. So reserve gives
// back each reservation of which Envoy cannot learn.
func (s *Server) reserve(ctx context.Context, domain string, charge fsm.Charge) ([]strategy.Decision, *descriptor.Hold, error) {
	charge.Reservation.Owner = ownerOf(domain)
	r := newRequest(charge)
	r.Once = decide.Once{Key: rand.Text(), IsOptional: true}
	res, err := s.cfg.Decider.Decide(ctx, r)
	switch {
	case res.Reservation != nil && ctx.Err() == nil:
		return res.Decisions, new(descriptor.NewHold(res.Reservation.ID, domain, charge.Parts)), nil
	case res.Reservation != nil:
		s.goInBackground(func(ctx context.Context) { s.giveBack(ctx, domain, res.Reservation, charge.Parts) })
		return nil, nil, ctx.Err()
	case mayHaveReserved(ctx, &res, err):
		// The repetition gets the stored response. Its own denial is stored too, in case it overtakes the first attempt.
		r.Once.StoresDenial, r.Waiting = true, decide.WaitOptions{WaitMs: new(int64), Arrival: res.Turn.Arrival}
		s.goInBackground(func(ctx context.Context) {
			if repeated, _ := s.cfg.Decider.Decide(ctx, r); repeated.Reservation != nil {
				s.giveBack(ctx, domain, repeated.Reservation, charge.Parts)
			}
		})
	}
	return res.Decisions, nil, err
}

// mayHaveReserved reports whether a charge may make a reservation although the result of its call in ctx names none.
func mayHaveReserved(ctx context.Context, res *decide.Result, err error) bool {
	wasCutShortInQueue := res.Turn.Arrival != 0 && ctx.Err() != nil
	return wasCutShortInQueue || errors.Is(err, transport.ErrOutcomeUnknown) || errors.Is(res.Failure, transport.ErrOutcomeUnknown)
}

// giveBack settles the estimates of a reservation with 0, which releases its permits. After a failure, the reservation expires.
func (s *Server) giveBack(ctx context.Context, domain string, made *fsm.Reservation, parts []fsm.Part) {
	hold := descriptor.NewHold(made.ID, domain, parts)
	hold.GiveBack()
	_ = s.sendSettlement(ctx, domain, &hold) // sendSettlement has logged the error.
}

// settle settles the hold of a second call in a domain, unless that is nil or zero. Like a reported cost, the settlement is retried in
// the background after ctx has ended.
func (s *Server) settle(ctx context.Context, domain string, hold *descriptor.Hold) error {
	if hold == nil || hold.ID == "" {
		return nil
	}
	_, err := outlastCall(ctx, s, func(ctx context.Context) (struct{}, error) { return struct{}{}, s.sendSettlement(ctx, domain, hold) })
	return err
}

// sendSettlement settles a hold with its costs, and counts a failure as a lost report.
func (s *Server) sendSettlement(ctx context.Context, domain string, hold *descriptor.Hold) error {
	err := s.cfg.Settle(ctx, &fsm.Settle{ID: hold.ID, Costs: hold.Costs, Owner: ownerOf(domain)})
	if err == nil {
		return nil
	}
	s.counts.lostReports.Add(1)
	s.lostReportLog.Do(func() { s.cfg.Log.Warn("a hold of Envoy may not be settled", "domain", domain, "err", err) })
	return fmt.Errorf("settle the hold: %w", err)
}
