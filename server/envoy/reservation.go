package envoy

import (
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/envoy/descriptor"
)

// This file makes and settles the reservations of rules with reserveFor; package descriptor says how they follow from the descriptors.

// reservationField is the field of the dynamic metadata that has the text of a descriptor.Reservation.
const reservationField = "reservation"

// settlementTimeout is how long a node tries to settle a reservation. It outlasts a restart of most nodes, because a lost settlement leaves
// its permits taken until their TTL. A settlement can be repeated at any time.
const settlementTimeout = time.Minute

// isReservationDescriptor reports whether w returns a reservation, and so makes its call a second call.
func isReservationDescriptor(w *envoyv1.Descriptor) bool {
	return len(w.Entries) > 0 && w.Entries[0].Key == policy.ReservationKey
}

// findReservation returns the reservation that req returns, which may be zero, or nil if req is not a second call.
func findReservation(req *envoyv1.RateLimitRequest) *descriptor.Reservation {
	i := slices.IndexFunc(req.Descriptors, isReservationDescriptor)
	if i < 0 {
		return nil
	}
	return new(descriptor.ParseReservation(string(req.Descriptors[i].Entries[0].Value)))
}

// checkSecondCall returns an error if a call that returns no reservation asks for an enforced permit. It is then really a first call, which
// would be admitted without its permit. reservation is the result of findReservation.
func (s *Server) checkSecondCall(reservation *descriptor.Reservation, matches []*descriptor.Match) error {
	takesPermit := func(m *descriptor.Match) bool { return m.Rule != nil && m.Rule.TakesPermits() && m.IsEnforced() }
	if reservation == nil || reservation.ID != "" || !slices.ContainsFunc(matches, takesPermit) {
		return nil
	}
	const problem = "a call has both the descriptor " + policy.ReservationKey + " and one under a concurrency limit: " +
		"set apply_on_stream_done for the first, and not for the second"
	s.secondCallLog.Do(func() { s.cfg.Log.Error("refusing a call of Envoy", "err", problem) })
	return status.Error(codes.InvalidArgument, problem)
}

// A reservationAdmitter gives a high priority to the calls that return a reservation. If the node shed such a call, the permits would stay
// taken until their TTL. Envoy sends at most one such call for each admitted request.
type reservationAdmitter struct{ *admission.Call }

// Admit implements rpclimit.Admitter.
func (a reservationAdmitter) Admit(encoded []byte) error {
	if descriptor.ParseReservation(findEncodedReservation(encoded)).ID != "" {
		a.SetPriority(admission.High)
	}
	return a.Call.Admit(encoded)
}

// findEncodedReservation is findReservation for a request that has not been decoded. It returns the text of the reservation, or "". A
// search for the key would not do, because clients choose the values of other entries.
func findEncodedReservation(request []byte) string {
	const descriptorsField, entriesField, keyField, valueField = 2, 1, 1, 2
	for len(request) > 0 {
		var w []byte
		w, request = cutField(request, descriptorsField)
		entry, _ := cutField(w, entriesField)
		if key, _ := cutField(entry, keyField); string(key) == policy.ReservationKey {
			value, _ := cutField(entry, valueField)
			return string(value)
		}
	}
	return ""
}

// cutField returns the content of the first length-delimited field with the given number in an encoded message, and what follows that
// field. Both are empty if there is no such field, or if the message is malformed before it.
func cutField(message []byte, wanted protowire.Number) (content, rest []byte) {
	for {
		number, kind, n := protowire.ConsumeField(message)
		if n < 0 {
			return nil, nil
		}
		if number == wanted && kind == protowire.BytesType {
			_, _, tagLen := protowire.ConsumeTag(message)
			content, _ = protowire.ConsumeBytes(message[tagLen:])
			return content, message[n:]
		}
		message = message[n:]
	}
}

// ownerOf returns the owner of the reservations of a domain. Only the Envoys that may use the domain can settle them, and they count
// against a part of the maximum state size that belongs to the domain alone.
func ownerOf(domain string) bound.Owner { return bound.Named("envoy:" + domain) }

// reserve decides the charge of a first call in a domain. It returns the reservation, or nil if the charge has made none.
//
// If Envoy does not get the response to a first call, no second call can name the reservation. reserve therefore gives back each
// reservation that is made too late for the response.
func (s *Server) reserve(ctx context.Context, domain string, charge fsm.Charge) ([]strategy.Decision, *descriptor.Reservation, error) {
	r := newRequest(charge)
	r.Caller.Owner, r.Reservation.Owner = ownerOf(domain), string(ownerOf(domain))
	r.Once = decide.Once{Key: rand.Text(), IsOptional: true}
	res, err := s.cfg.Decide(ctx, r)
	// A call whose reservations are all in shadow mode does not fail, so only the log shows that they have no effect.
	if decide.IsInvalid(err) {
		s.invalidReservationLog.Do(func() { s.cfg.Log.Error("refusing a reservation of Envoy", "domain", domain, "err", err) })
	}
	made := res.Reservation
	if made != nil && ctx.Err() == nil {
		return res.Decisions, new(descriptor.NewReservation(made.ID, domain, charge.Parts)), nil
	}
	if made == nil && !res.MayHaveCharged(ctx, err) {
		return res.Decisions, nil, err
	}
	// A repetition gets the stored response. Its own denial is stored too, in case it overtakes the first attempt.
	r.Once.StoresDenial, r.Waiting = true, decide.WaitOptions{WaitMs: new(int64), Arrival: res.Turn.Arrival}
	isStarted := s.goInBackground(reportTimeout, func(ctx context.Context) {
		toGiveBack := made
		if toGiveBack == nil {
			repeated, _ := s.cfg.Decide(ctx, r) // After another failure, the reservation expires.
			toGiveBack = repeated.Reservation
		}
		if toGiveBack != nil {
			s.giveBack(ctx, domain, toGiveBack, charge.Parts)
		}
	})
	if !isStarted {
		s.counts.lostReports.Add(1)
	}
	if made != nil {
		return nil, nil, ctx.Err()
	}
	return res.Decisions, nil, err
}

// giveBack settles the estimates of a reservation with 0, which releases its permits. After a failure, the reservation expires.
func (s *Server) giveBack(ctx context.Context, domain string, made *fsm.Reservation, parts []fsm.Part) {
	reservation := descriptor.NewReservation(made.ID, domain, parts)
	reservation.GiveBack()
	_ = s.sendSettlement(ctx, domain, &reservation) // sendSettlement has logged the error.
}

// settle settles the reservation of a second call in a domain, unless that is nil or zero. Like a reported cost, the settlement is retried
// in the background after ctx has ended.
func (s *Server) settle(ctx context.Context, domain string, reservation *descriptor.Reservation) error {
	if reservation == nil || reservation.ID == "" {
		return nil
	}
	_, err := outlastCall(ctx, s, settlementTimeout, func(ctx context.Context) (struct{}, error) {
		return struct{}{}, s.sendSettlement(ctx, domain, reservation)
	})
	return err
}

// sendSettlement settles a reservation with its costs, and counts a failure as a lost report.
func (s *Server) sendSettlement(ctx context.Context, domain string, reservation *descriptor.Reservation) error {
	err := s.cfg.Settle(ctx, &fsm.Settle{ID: reservation.ID, Costs: reservation.Costs, Owner: string(ownerOf(domain))})
	if err == nil {
		return nil
	}
	s.counts.lostReports.Add(1)
	s.lostReportLog.Do(func() { s.cfg.Log.Warn("a reservation of Envoy may not be settled", "domain", domain, "err", err) })
	return fmt.Errorf("settle the reservation: %w", err)
}
