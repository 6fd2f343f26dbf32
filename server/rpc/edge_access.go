package rpc

import (
	"crypto/sha256"
	"encoding/hex"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
)

// edgeID returns the ID under which the cluster knows a caller's edge. It prefixes id with the
// caller's name, so that one caller cannot impersonate the edges of another. A result that would be
// too long is replaced by its hash. IDs are unchanged for the node's own edges and for
// unauthenticated callers.
func edgeID(c *Caller, id string) string {
	if c.Via == "" || id == "" || len(id) > fsm.MaxEdgeIDLen {
		return id // NB: An empty or overlong ID stays unchanged so that the state machine rejects it.
	}
	full := strings.NewReplacer("%", "%25", "/", "%2F").Replace(c.Name) + "/" + id
	if len(full) > fsm.MaxEdgeIDLen {
		sum := sha256.Sum256([]byte(full))
		full = hex.EncodeToString(sum[:]) + "/"
	}
	return full
}

// filterExchange removes from req all items for policies that the caller may not use. The returned
// function inserts a refusal into the response for each lease request and concurrency report that
// was removed.
func filterExchange(c *Caller, req *tkcoordv1.ExchangeRequest) (addRefusals func(*tkcoordv1.ExchangeResponse)) {
	if len(c.Policies) == 0 {
		return func(*tkcoordv1.ExchangeResponse) {}
	}
	requests, reports := req.LeaseRequests, req.ConcurrencyReports
	req.LeaseRequests, req.ConcurrencyReports, req.Traffic = permitted(c, requests), permitted(c, reports), permitted(c, req.Traffic)
	return func(res *tkcoordv1.ExchangeResponse) {
		res.LeaseResponses = withRefusals(c, requests, res.LeaseResponses, func(p *tkcoordv1.Problem) *tkcoordv1.LeaseResponse {
			return &tkcoordv1.LeaseResponse{Problem: p}
		})
		res.Shares = withRefusals(c, reports, res.Shares, func(p *tkcoordv1.Problem) *tkcoordv1.Share {
			return &tkcoordv1.Share{Problem: p}
		})
	}
}

// permitted returns the items whose policies the caller may use.
func permitted[Q policyRequest](c *Caller, all []Q) []Q {
	return slices.DeleteFunc(slices.Clone(all), func(q Q) bool { return !c.MayUse(q.GetPolicy()) })
}

// withRefusals returns one response for each of the requests. responses holds the responses to the
// permitted requests, in order; every other request gets a refusal.
func withRefusals[Q policyRequest, A any](c *Caller, requests []Q, responses []A, refusal func(*tkcoordv1.Problem) A) []A {
	all := make([]A, len(requests))
	for i, q := range requests {
		if c.MayUse(q.GetPolicy()) {
			all[i], responses = responses[0], responses[1:]
		} else {
			all[i] = refusal(&tkcoordv1.Problem{
				Reason:  tkcoordv1.Reason_REASON_UNKNOWN_POLICY,
				Field:   "policy",
				Message: policyDenialReason(c, q.GetPolicy()),
			})
		}
	}
	return all
}
