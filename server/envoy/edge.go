package envoy

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/linger"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/envoy/descriptor"
)

// An edge process decides a call itself only if an application could send the call's charge. It passes every other call on to a
// node as a whole, so its credential needs no right to choose limits, to refund, or to act for a domain.

// An Upstream is the cluster of an edge process. It must be safe for concurrent use.
type Upstream interface {
	// ShouldRateLimit sends req to a node. If persists is true, it tries until ctx ends, for as long as no node can have executed req.
	// The error is a status error, and is otherwise like those of decide.Cluster.
	ShouldRateLimit(ctx context.Context, req *envoyv1.RateLimitRequest, persists bool) (*envoyv1.RateLimitResponse, error)
	// AnswerUndecided is decide.Decider.AnswerUndecided.
	AnswerUndecided(ctx context.Context, r *decide.Request, begin time.Time, err error) (decide.Result, error)
	// NoteKeyChange makes the edge forget what it knows about the count of a key.
	NoteKeyChange(policy, key string)
}

// errUnknownAtEdge is the error of Server.match at an edge for a domain that it does not know. A node would allow such a request, but
// the edge may merely be behind, or confined to other policies.
var errUnknownAtEdge = errors.New("the edge does not know the domain")

// needsNode reports whether an edge must pass req on. items and err are the results of Server.match.
func needsNode(req *envoyv1.RateLimitRequest, items []item, err error) bool {
	hasOwnLimit := func(w *envoyv1.Descriptor) bool { return w.Limit != nil }
	if errors.Is(err, errUnknownAtEdge) || findReservation(req) != nil || slices.ContainsFunc(req.Descriptors, hasOwnLimit) {
		return true
	}
	alternatives := 0
	for i := range items {
		r := items[i].Rule
		switch {
		case r == nil || r.Policy == "":
		case r.Counter == nil: // The edge may be confined to the domain alone.
			return true
		case items[i].IsRefund, r.ReserveFor != 0, r.Counter.MayPace(), r.RequestFor(items[i].Key).Limit != 0:
			return true
		case r.QuotaMode:
			alternatives++
		}
	}
	return alternatives > 1 // They may belong to two clusters; see decide.Request.MixesAlternatives.
}

// passOn has a node answer req. items and matches are the results of Server.match.
func (s *Server) passOn(
	ctx context.Context, req *envoyv1.RateLimitRequest, items []item, matches []*descriptor.Match,
) (*envoyv1.RateLimitResponse, error) {
	begin, toSettle := time.Now(), findReservation(req)
	reserves := slices.ContainsFunc(matches, func(m *descriptor.Match) bool { return m.Rule != nil && m.Rule.ReserveFor != 0 })
	deciding, _ := resolve(req.Domain, items, matches, toSettle)
	callCtx := withEarlyDeadline(ctx)
	defer callCtx.release()
	// Envoy never repeats a settlement, a refund or a reported cost, so such a call must reach a node even after Envoy has left.
	persists := toSettle != nil || slices.ContainsFunc(matches, func(m *descriptor.Match) bool { return m.IsRefund || m.IsReported })
	send := func(ctx context.Context) (*envoyv1.RateLimitResponse, error) {
		res, err := s.cfg.Upstream.ShouldRateLimit(linger.WithDeadlineOf(ctx, callCtx), req, persists)
		if persists && decide.IsUndecided(err) {
			s.counts.lostReports.Add(1)
		}
		if err == nil && callCtx.Err() != nil {
			s.giveBackLate(req.Domain, res)
		}
		return res, err
	}
	var res *envoyv1.RateLimitResponse
	var err error
	if persists || reserves {
		res, err = outlastCall(callCtx, s, reportTimeout, send)
	} else {
		res, err = send(callCtx)
	}
	for i := range items {
		if it := &items[i]; it.IsRefund && it.Rule != nil {
			part := it.ToPart(it.refund)
			s.cfg.Upstream.NoteKeyChange(part.Policy, part.Key)
			it.Rule = nil // A refund takes no part in the decision.
		}
	}
	if isAnswered := !decide.IsUndecided(err) && callCtx.Err() == nil; err == nil || isAnswered {
		return res, err
	}
	knowsRules := slices.ContainsFunc(matches, func(m *descriptor.Match) bool { return m.Rule != nil }) && checkPolicies(matches) == nil
	if !knowsRules || toSettle != nil {
		return nil, statusOf(err)
	}
	return s.answerUndecided(callCtx, req, items, deciding, begin, err)
}

// answerUndecided answers a call that has begun at the given time, and that no node has decided because of failure. A policy that
// fails closed must deny such a call, because Envoy may admit it after an error.
func (s *Server) answerUndecided(
	ctx context.Context, req *envoyv1.RateLimitRequest, items []item, deciding []*descriptor.Match, begin time.Time, failure error,
) (*envoyv1.RateLimitResponse, error) {
	answer := func(ctx context.Context, _ string, charge fsm.Charge) ([]strategy.Decision, *descriptor.Reservation, error) {
		if len(charge.Parts) == 0 {
			return nil, nil, nil
		}
		res, err := s.cfg.Upstream.AnswerUndecided(ctx, newRequest(charge), begin, failure)
		return res.Decisions, nil, err
	}
	if _, err := s.decide(ctx, req.Domain, items, deciding, answer); err != nil {
		return nil, statusOf(failure)
	}
	return s.buildResponse(req, items, nil), nil
}

// giveBackLate gives back the reservation, if any, in a node's response that has arrived too late for Envoy. Without the
// response, Envoy cannot name the reservation in a second call.
func (s *Server) giveBackLate(domain string, res *envoyv1.RateLimitResponse) {
	reservation := descriptor.ParseReservation(res.GetDynamicMetadata().GetFields()[reservationField].GetStringValue())
	if reservation.ID == "" {
		return
	}
	reservation.GiveBack()
	entry := &envoyv1.Entry{Key: policy.ReservationKey, Value: []byte(reservation.String())}
	second := &envoyv1.RateLimitRequest{Domain: domain, Descriptors: []*envoyv1.Descriptor{{Entries: []*envoyv1.Entry{entry}}}}
	ctx, cancel := context.WithTimeout(s.reporting, reportTimeout)
	defer cancel()
	if _, err := s.cfg.Upstream.ShouldRateLimit(ctx, second, true); err != nil { // The reservation then expires.
		s.counts.lostReports.Add(1)
	}
}
