package replay

import (
	"time"

	"github.com/tkcoord/tkcoord/cmd/tkcoord/replay/trafficlog"
)

// A Report is the result of a replay. Its JSON form is stable.
type Report struct {
	// Counts covers all requests that were replayed. A stack counts once.
	Counts
	// From and To are the times of the first and the last of them.
	From time.Time `json:"from,omitzero"`
	To   time.Time `json:"to,omitzero"`
	// Policies has the policies under which any request was replayed, sorted by name.
	Policies []PolicyReport `json:"policies"`

	// Keys has the keys with the most newly denied requests, and then those with the most newly allowed
	// ones. ChangedKeys is the number of all keys that have either.
	Keys        []KeyReport `json:"keys"`
	ChangedKeys int         `json:"changed_keys"`
	// KeysInexact is true if there were too many such keys to remember. ChangedKeys and the counts in Keys
	// are then lower bounds. All other counts are always exact.
	KeysInexact bool `json:"keys_inexact"`

	// Logs says how much of each log was understood.
	Logs []trafficlog.Summary `json:"logs"`
	// Skipped has the requests and lines that were not replayed, sorted by reason.
	Skipped []Skipped `json:"skipped"`
	// Malformed has the first MaxListedLines malformed lines.
	Malformed []*trafficlog.LineError `json:"malformed"`
	// Untested names the policies that the change adds, updates or deletes, and under which no request
	// was replayed.
	Untested []string `json:"untested"`
	// SkippedRecords counts the key records whose plan or limit does not suit their old policy, and was
	// left out.
	SkippedRecords int `json:"skipped_records"`

	// Failing counts the newly denied requests that fail under the new policies, for example because
	// their policy or plan is deleted. Failure is the error of the first one.
	Failing int64  `json:"failing"`
	Failure string `json:"failure,omitempty"`
	// Recorded counts the replayed requests whose decision the log has. Mismatched counts those of them
	// that the run with the old policies has decided otherwise, which measures how true the replay is.
	Recorded   int64 `json:"recorded"`
	Mismatched int64 `json:"mismatched"`
	// WholeSeconds counts the replayed requests whose time has no fraction of a second, and Pseudonymous
	// counts those whose keys the recorder has replaced.
	WholeSeconds int64 `json:"whole_seconds"`
	Pseudonymous int64 `json:"pseudonymous"`
}

// MaxListedLines bounds Report.Malformed.
const MaxListedLines = 10

// Counts compares the decisions of the two runs. A request that a limit in shadow mode would deny
// ranks between an allowed and a denied one. It is newly denied if it was allowed before, and it is
// newly denied again by the change that enforces the limit.
type Counts struct {
	Requests int64 `json:"requests"`
	// DeniedBefore and DeniedAfter count the denials under the old and the new policies, including those
	// in shadow mode.
	DeniedBefore int64 `json:"denied_before"`
	DeniedAfter  int64 `json:"denied_after"`
	NewlyDenied  int64 `json:"newly_denied"`
	NewlyAllowed int64 `json:"newly_allowed"`
	// InShadow is the part of NewlyDenied that the new policies deny only in shadow mode.
	InShadow int64 `json:"newly_denied_in_shadow"`
}

// A PolicyReport counts the requests under one policy. A denied stack counts as denied under each
// policy that denies it.
type PolicyReport struct {
	Policy string `json:"policy"`
	Counts
}

// A KeyReport counts the changed decisions of one key. Key comes from the log, and may have any
// characters.
type KeyReport struct {
	Policy       string `json:"policy"`
	Key          string `json:"key"`
	NewlyDenied  int64  `json:"newly_denied"`
	NewlyAllowed int64  `json:"newly_allowed"`
	// Reason is the reason of the latest new denial, such as LIMIT, or ERROR if the request has failed.
	Reason string `json:"reason,omitempty"`
}

// Skipped counts the requests that were not replayed for one reason.
type Skipped struct {
	Reason SkipReason `json:"reason"`
	Count  int64      `json:"count"`
	// Examples has up to three of the policies, domains or errors in question. They come from the log,
	// and may have any characters.
	Examples []string `json:"examples,omitempty"`
}

// A SkipReason says why a request was not replayed.
type SkipReason string

const (
	// Concurrency means that the request is under a concurrency limit. Its decision depends on how long
	// other requests take, which a change of the limit changes too.
	Concurrency SkipReason = "concurrency"
	// NoKey means that a line of an access log lacks a field of the key, such as the user.
	NoKey SkipReason = "no_key"
	// NoRule means that no rule of the request's domain limits it in either run.
	NoRule SkipReason = "no_rule"

	// Malformed means that the line cannot be parsed, or lacks the client's address that its key needs.
	Malformed SkipReason = "malformed"
	// OutOfOrder means trafficlog.ErrLate.
	OutOfOrder SkipReason = "out_of_order"
	// UnknownPolicy means that a policy or the domain is in neither the old nor the new policies.
	UnknownPolicy SkipReason = "unknown_policy"
	// Invalid means that the request fails in both runs, for example because of an unknown plan.
	Invalid SkipReason = "invalid"
	// UnsupportedRule means that an Envoy rule is in quota mode, has reserveFor, or takes the cost as a reported one.
	UnsupportedRule SkipReason = "unsupported_rule"
	// DroppedByRecorder means that the recorder could not write the request to the log.
	DroppedByRecorder SkipReason = "dropped"
)

// Gaps returns the number of skipped requests that may have counted against the replayed limits. If
// there are many, the report understates the denials.
func (r *Report) Gaps() (n int64) {
	for _, s := range r.Skipped {
		if s.Reason != Concurrency && s.Reason != NoKey && s.Reason != NoRule {
			n += s.Count
		}
	}
	return n
}
