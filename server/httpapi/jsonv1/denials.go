package jsonv1

import (
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// KeyDenials has the recent denials of one key.
type KeyDenials struct {
	Denials         []DenialGroup `json:"denials" doc:"Up to 200 groups of the last seven days, newest first."`
	CompleteSinceMs int64         `json:"complete_since_ms" doc:"Denials up to this time may have been forgotten."`
	MissingNodes    []string      `json:"missing_nodes,omitempty" doc:"The nodes that did not respond, and whose denials are missing."`
}

// A DenialGroup counts denials that have the same policy, window and reason, and follow each other within a minute.
type DenialGroup struct {
	Policy    string `json:"policy" doc:"The name of the policy."`
	Window    string `json:"window,omitempty" doc:"The further window of the policy that has denied the requests, if one has."`
	Reason    string `json:"reason" example:"LIMIT" doc:"Why the requests were refused."`
	Count     int64  `json:"count" doc:"The number of requests."`
	FirstAtMs int64  `json:"first_at_ms" doc:"The time of the first denial."`
	LastAtMs  int64  `json:"last_at_ms" doc:"The time of the last denial."`
}

// KeyDenialsOf converts res, which must not be nil.
func KeyDenialsOf(res *tkcoordv1.ListDenialsResponse) KeyDenials {
	out := KeyDenials{Denials: []DenialGroup{}, CompleteSinceMs: res.CompleteSinceMs, MissingNodes: res.MissingNodes}
	for _, g := range res.Denials {
		out.Denials = append(out.Denials, DenialGroup{
			Policy: g.Policy, Window: g.Window, Reason: strategy.Reason(g.Reason).String(),
			Count: g.Count, FirstAtMs: g.FirstAtMs, LastAtMs: g.LastAtMs,
		})
	}
	return out
}
