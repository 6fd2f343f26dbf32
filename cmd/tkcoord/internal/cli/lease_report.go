package cli

import (
	"fmt"
	"io"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A leaseReport is the JSON output of tkcoord lease.
type leaseReport struct {
	Policy        string `json:"policy"`
	Key           string `json:"key"`
	Want          int64  `json:"want"`
	Need          int64  `json:"need"`
	Granted       int64  `json:"granted"`
	WindowStartMs int64  `json:"window_start_ms"`
	WindowEndMs   int64  `json:"window_end_ms"`
	TTLMs         int64  `json:"ttl_ms"`
	Limit         int64  `json:"limit"`
	Left          int64  `json:"available"`
	RetryAfterMs  int64  `json:"retry_after_ms"` // 0 if Granted >= Need
	Returned      int64  `json:"returned"`
	LeftAfter     *int64 `json:"available_after_return"` // null if no credits were returned
	// RefillMs is the refill time of a strategy without fixed windows. The window is then the lease's own.
	RefillMs int64 `json:"refill_ms,omitempty"`

	EdgeID string `json:"edge_id"`
	// Incarnation is in hexadecimal, because a JSON number cannot hold 64 bits exactly.
	Incarnation   string `json:"incarnation"`
	Session       uint64 `json:"session"`
	ClockMs       int64  `json:"clock_ms"`
	Index         uint64 `json:"index"`
	PolicyVersion uint64 `json:"policy_version"`
}

func newLeaseReport(edge *tempEdge, res *tkcoordv1.ExchangeResponse, reply *tkcoordv1.LeaseResponse) *leaseReport {
	r := &leaseReport{
		Granted: reply.Granted, WindowStartMs: reply.WindowStartMs, WindowEndMs: reply.WindowEndMs, TTLMs: reply.TtlMs,
		Limit: reply.Limit, Left: reply.Available, RetryAfterMs: reply.RetryAfterMs,
		EdgeID: edge.id, Incarnation: fmt.Sprintf("%016x", edge.incarnation), Session: res.Session,
		ClockMs: res.ClockMs, Index: res.Index, PolicyVersion: res.PolicyVersion,
	}
	if reply.ReportWithinMs > 0 {
		r.RefillMs = reply.WindowMs
	}
	return r
}

// write prints the lease as a table.
func (r *leaseReport) write(w io.Writer) error {
	t := table{minWidth: labelWidth}
	t.row("granted", fmt.Sprintf("%d of %d", r.Granted, r.Want))
	if r.RefillMs > 0 {
		t.row("refill", fmt.Sprintf("the whole limit in %s; credits that are not returned are charged", formatDuration(r.RefillMs)))
	} else {
		t.row("window", fmt.Sprintf("%s to %s, ends in %s",
			formatMillis(r.WindowStartMs), formatMillis(r.WindowEndMs), formatDuration(r.WindowEndMs-r.ClockMs)))
	}
	t.row("ttl", formatDuration(r.TTLMs))
	t.row("limit", r.Limit)
	t.row("left", r.Left)
	if r.RetryAfterMs > 0 {
		t.row("retry", fmt.Sprintf("in %s: the grant does not reach %d", formatDuration(r.RetryAfterMs), r.Need))
	}
	t.row("edge", fmt.Sprintf("%s, session %d", r.EdgeID, r.Session))
	return t.write(w)
}
