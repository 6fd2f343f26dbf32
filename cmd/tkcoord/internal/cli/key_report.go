package cli

import (
	"cmp"
	"fmt"
	"io"
	"strings"

	"github.com/tkcoord/tkcoord/api/jsonv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/strategy"
)

// A keyText formats the status of a key for the text output.
type keyText jsonv1.KeyStatus

// A recordReport is the record of a key, in the lines of an export or an import. Its times are in RFC 3339.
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

func newRecordReport(r *tkcoordv1.KeyRecord) recordReport {
	return recordReport{
		Plan: r.Plan, Unlimited: r.Unlimited, Limit: r.Limit, Burst: r.Burst, Weight: r.Weight, Blocked: r.Blocked,
		BlockedUntil: formatMillis(r.BlockedUntilMs), ExpiresAt: formatMillis(r.ExpiresAtMs), BillingDay: r.BillingDay, Note: r.Note,
	}
}

// remainingText formats the units that the key has left.
func (r *keyText) remainingText() string {
	if r.Unlimited && r.Reason != strategy.ReasonBlocked.String() {
		return "unlimited"
	}
	return fmt.Sprint(r.Remaining)
}

// usedText formats the key's usage, with its age if the key's home may have admitted more since.
func (r *keyText) usedText() string {
	if h := valueOf(r.Home); h.UsageAgeMs > 0 {
		return fmt.Sprintf("%d (%s, %s ago)", r.Used, h.Region, formatDuration((h.UsageAgeMs+999)/1000*1000))
	}
	return fmt.Sprint(r.Used)
}

// limitText formats the key's limit.
func (r *keyText) limitText() string {
	if r.Unlimited {
		return "unlimited"
	}
	return fmt.Sprint(r.Limit)
}

// sourceText says where the key's limit comes from.
func (r *keyText) sourceText() string {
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
func (r *keyText) verdict() string {
	switch {
	case !r.Allowed:
		return "denied (" + r.Reason + ")"
	case r.Reason != strategy.ReasonNone.String():
		return "shadow (" + r.Reason + ")"
	}
	return "allowed"
}

// write writes the report as text.
func (r *keyText) write(w io.Writer) error {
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
	optional("home", valueOf(r.Home).Region, r.Home != nil)
	t.row("used", r.usedText())
	optional("forgiven", fmt.Sprintf("%d more, by resets and refunds", r.Forgiven), r.Forgiven != 0)
	optional("leased", r.Leased, r.Leased != 0)
	optional("reserved", r.Reserved, r.Reserved != 0)
	optional("waiting", r.Waiting, r.Waiting != 0)
	optional("withheld", fmt.Sprintf("%d, as the guaranteed minimums of regions", r.Withheld), r.Withheld != 0)
	t.row("remaining", r.remainingText())
	optional("resets", formatSeconds(r.ResetAtMs), r.ResetAtMs != 0)
	record := cmp.Or(r.Record, &jsonv1.KeyRecord{})
	optional("blocked", "until "+formatSeconds(r.BlockedUntilMs)+", for exceeding the limit",
		r.BlockedUntilMs != 0 && record.Blocked == nil)
	optional("blocked", "until "+cmp.Or(formatMillis(valueOf(record.BlockedUntilMs)), "it is unblocked"), record.Blocked != nil)
	optional("expires", formatMillis(valueOf(record.ExpiresAtMs)), record.ExpiresAtMs != nil)
	optional("billed on", fmt.Sprintf("day %d of the month", valueOf(record.BillingDay)), record.BillingDay != nil)
	optional("note", valueOf(record.Note), record.Note != nil)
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

// valueOf returns the value of an optional field, or the zero value if the field is absent.
func valueOf[T any](field *T) (value T) {
	if field != nil {
		value = *field
	}
	return value
}

func (r *keyText) writeWindows(w io.Writer) error {
	if len(r.Windows) == 0 {
		return nil
	}
	t := table{rows: [][]string{nil}} // The table begins with an empty line.
	t.row("WINDOW", "LIMIT", "USED", "REMAINING", "RESETS", "NOW")
	for i := range r.Windows {
		x := (*keyText)(&r.Windows[i])
		t.row(x.Policy, x.limitText(), x.Used, x.remainingText(), formatSeconds(x.ResetAtMs), x.verdict())
	}
	return t.write(w)
}

func (r *keyText) writeHolders(w io.Writer) error {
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
