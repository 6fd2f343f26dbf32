package cli

import (
	"cmp"
	"fmt"
	"io"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/strategy"
)

// A keyReport is the JSON output of tkcoord key get. Its fields are those of tkcoordv1.KeyStatus.
type keyReport struct {
	Policy         string         `json:"policy"`
	Key            string         `json:"key"`
	Record         *recordReport  `json:"record"`
	Limit          int64          `json:"limit"`
	Unlimited      bool           `json:"unlimited"`
	Burst          int64          `json:"burst,omitempty"`
	Weight         float64        `json:"weight,omitempty"`
	Source         string         `json:"source"`
	Plan           string         `json:"plan,omitempty"`
	Pattern        string         `json:"pattern,omitempty"`
	Used           int64          `json:"used"`
	Leased         int64          `json:"leased"`
	Reserved       int64          `json:"reserved,omitempty"`
	Withheld       int64          `json:"withheld,omitempty"`
	Waiting        int64          `json:"waiting,omitempty"`
	ToppedUp       int64          `json:"topped_up"`
	Forgiven       int64          `json:"forgiven"`
	Remaining      int64          `json:"remaining"`
	ResetAtMs      int64          `json:"reset_at_ms"`
	Allowed        bool           `json:"allowed"`
	Unenforced     bool           `json:"unenforced,omitempty"`
	Reason         string         `json:"reason,omitempty"`
	RetryAfterMs   int64          `json:"retry_after_ms"`
	Explanation    string         `json:"explanation,omitempty"`
	Holders        []holderReport `json:"holders,omitempty"`
	OmittedHolders int64          `json:"omitted_holders,omitempty"`
	BlockedUntilMs int64          `json:"blocked_until_ms,omitempty"`
	Windows        []*keyReport   `json:"windows,omitempty"`
}

// A recordReport is the record of a key, in a keyReport and in the lines of an export. Its times are in
// RFC 3339.
type recordReport struct {
	Plan         string   `json:"plan,omitempty"`
	Unlimited    bool     `json:"unlimited,omitempty"`
	Limit        *int64   `json:"limit,omitempty"`
	Burst        *int64   `json:"burst,omitempty"`
	Weight       *float64 `json:"weight,omitempty"`
	Blocked      bool     `json:"blocked,omitempty"`
	BlockedUntil string   `json:"blocked_until,omitempty"`
	ExpiresAt    string   `json:"expires_at,omitempty"`
	BillingDay   *int32   `json:"billing_day,omitempty"`
	Note         string   `json:"note,omitempty"`
}

// A holderReport is an edge or a region in a keyReport.
type holderReport struct {
	Name   string `json:"name"`
	Region bool   `json:"region"`
	Used   int64  `json:"used"`
	Leased int64  `json:"leased"`
}

func newRecordReport(r *tkcoordv1.KeyRecord) recordReport {
	return recordReport{
		Plan: r.Plan, Unlimited: r.Unlimited, Limit: r.Limit, Burst: r.Burst, Weight: r.Weight, Blocked: r.Blocked,
		BlockedUntil: formatMillis(r.BlockedUntilMs), ExpiresAt: formatMillis(r.ExpiresAtMs), BillingDay: r.BillingDay, Note: r.Note,
	}
}

// newKeyReport converts s, and returns nil if s is nil.
func newKeyReport(s *tkcoordv1.KeyStatus) *keyReport {
	if s == nil {
		return nil
	}
	r := &keyReport{
		Policy: s.Policy, Key: s.Key, Limit: s.Limit, Unlimited: s.Unlimited, Burst: s.Burst, Weight: s.Weight, Unenforced: s.Unenforced,
		Source: strings.ToLower(strings.TrimPrefix(s.Source.String(), "LIMIT_SOURCE_")), Plan: s.Plan, Pattern: s.Pattern,
		Used: s.Used, Leased: s.Leased, ToppedUp: s.ToppedUp, Forgiven: s.Forgiven, Remaining: s.Remaining, ResetAtMs: s.ResetAtMs,
		Allowed: s.Allowed, Reason: reasonName(strategy.Reason(s.Reason)), RetryAfterMs: s.RetryAfterMs, Explanation: s.Explanation,
		Reserved: s.Reserved, Withheld: s.Withheld, Waiting: s.Waiting, OmittedHolders: s.OmittedHolders, BlockedUntilMs: s.BlockedUntilMs,
	}
	for _, w := range s.Windows {
		r.Windows = append(r.Windows, newKeyReport(w))
	}
	if s.Record != nil {
		r.Record = new(newRecordReport(s.Record))
	}
	for _, h := range s.Holders {
		r.Holders = append(r.Holders, holderReport{h.Name, h.Region, h.Used, h.Leased})
	}
	return r
}

// remainingText formats the units that the key has left.
func (r *keyReport) remainingText() string {
	if r.Unlimited && r.Reason != strategy.ReasonBlocked.String() {
		return "unlimited"
	}
	return fmt.Sprint(r.Remaining)
}

// limitText formats the key's limit.
func (r *keyReport) limitText() string {
	if r.Unlimited {
		return "unlimited"
	}
	return fmt.Sprint(r.Limit)
}

// sourceText says where the key's limit comes from.
func (r *keyReport) sourceText() string {
	switch {
	case r.Plan != "" && r.Source == "request":
		return "the plan " + r.Plan + " in the request"
	case r.Plan != "":
		return "the plan " + r.Plan + " in the key's record"
	case r.Source == "pattern":
		return "the pattern " + r.Pattern
	case r.Source == "record":
		return "the key's record"
	}
	return "the policy"
}

// verdict says in a word or two whether the key's next request would be allowed.
func (r *keyReport) verdict() string {
	switch {
	case !r.Allowed:
		return "denied (" + r.Reason + ")"
	case r.Reason != "":
		return "shadow (" + r.Reason + ")"
	}
	return "allowed"
}

// write writes the report as text.
func (r *keyReport) write(w io.Writer) error {
	t := table{minWidth: labelWidth}
	t.row("policy", r.Policy)
	t.row("key", r.Key)
	if r.Weight == 0 {
		t.row("limit", r.limitText()+", from "+r.sourceText())
	} else { // Plans and records set only the weight of a tenant.
		t.row("limit", r.limitText())
		t.row("weight", fmt.Sprint(r.Weight, ", from ", r.sourceText()))
	}
	optional := func(label string, value any, present bool) {
		if present {
			t.row(label, value)
		}
	}
	optional("burst", r.Burst, r.Burst != 0)
	optional("topped up", r.ToppedUp, r.ToppedUp != 0)
	t.row("used", r.Used)
	optional("forgiven", fmt.Sprintf("%d more, by resets and refunds", r.Forgiven), r.Forgiven != 0)
	optional("leased", r.Leased, r.Leased != 0)
	optional("reserved", r.Reserved, r.Reserved != 0)
	optional("waiting", r.Waiting, r.Waiting != 0)
	optional("withheld", fmt.Sprintf("%d, as the guaranteed minimums of regions", r.Withheld), r.Withheld != 0)
	t.row("remaining", r.remainingText())
	optional("resets", formatSeconds(r.ResetAtMs), r.ResetAtMs != 0)
	optional("blocked", "until "+formatSeconds(r.BlockedUntilMs)+", for exceeding the limit",
		r.BlockedUntilMs != 0 && (r.Record == nil || !r.Record.Blocked))
	if c := r.Record; c != nil {
		optional("blocked", "until "+cmp.Or(c.BlockedUntil, "it is unblocked"), c.Blocked)
		optional("expires", c.ExpiresAt, c.ExpiresAt != "")
		if c.BillingDay != nil {
			t.row("billed on", fmt.Sprintf("day %d of the month", *c.BillingDay))
		}
		optional("note", c.Note, c.Note != "")
	}
	t.row("now", r.verdict())
	if err := t.write(w); err != nil {
		return err
	}
	if err := r.writeWindows(w); err != nil {
		return err
	}
	if err := r.writeHolders(w); err != nil {
		return err
	}
	if _, err := io.WriteString(w, "\n"+strings.ReplaceAll(wrapText("", oneLine(r.Explanation)), "\n    ", "\n")); err != nil {
		return fmt.Errorf("write the output: %w", err)
	}
	return nil
}

func (r *keyReport) writeWindows(w io.Writer) error {
	if len(r.Windows) == 0 {
		return nil
	}
	t := table{rows: [][]string{nil}} // The table begins with an empty line.
	t.row("WINDOW", "LIMIT", "USED", "REMAINING", "RESETS", "NOW")
	for _, x := range r.Windows {
		t.row(x.Policy, x.limitText(), x.Used, x.remainingText(), formatSeconds(x.ResetAtMs), x.verdict())
	}
	return t.write(w)
}

func (r *keyReport) writeHolders(w io.Writer) error {
	if len(r.Holders) == 0 {
		return nil
	}
	t := table{rows: [][]string{nil}} // The table begins with an empty line.
	t.row("HOLDER", "KIND", "USED", "LEASED")
	for _, h := range r.Holders {
		kind := "edge"
		if h.Region {
			kind = "region"
		}
		t.row(cmp.Or(h.Name, "(its session has ended)"), kind, h.Used, h.Leased)
	}
	if r.OmittedHolders > 0 {
		t.row(fmt.Sprintf("and %d more", r.OmittedHolders))
	}
	return t.write(w)
}
