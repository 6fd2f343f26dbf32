package cli

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// A keyText formats the status of a key for the text output.
type keyText jsonv1.KeyStatus

// remainingText formats the units that the key has left.
func (r *keyText) remainingText() string {
	if r.Unlimited && !strategy.PropertiesOfName(r.Reason).IsBlock {
		return "unlimited"
	}
	return fmt.Sprint(r.Remaining)
}

// usedText formats the key's usage, with its assumed units, and with its age if the key's home may have admitted more since.
func (r *keyText) usedText() string {
	text := r.countedText()
	if h := valueOf(r.Home); h.UsageAgeMs > 0 {
		text += fmt.Sprintf(" (%s, %s ago)", h.Region, formatDuration((h.UsageAgeMs+999)/1000*1000))
	}
	return text
}

// countedText formats the key's usage with its assumed units.
func (r *keyText) countedText() string { return usedAndAssumedText(r.Used, r.Assumed) }

func usedAndAssumedText(used, assumed int64) string {
	if assumed == 0 {
		return fmt.Sprint(used)
	}
	return fmt.Sprintf("%d + %d assumed", used, assumed)
}

// An endedPeriod is a period of a key under the policy's own limit or the named further window.
type endedPeriod struct {
	*jsonv1.PreviousPeriod
	label, window string
}

// endedPeriods returns the key's ended periods under all limits of its policy, the later one first.
func (r *keyText) endedPeriods() (all []endedPeriod) {
	for _, s := range append([]jsonv1.KeyStatus{jsonv1.KeyStatus(*r)}, r.Windows...) {
		all = append(all, endedPeriod{s.Previous, "previous", s.Window}, endedPeriod{s.BeforePrevious, "earlier", s.Window})
	}
	return slices.DeleteFunc(all, func(p endedPeriod) bool { return p.PreviousPeriod == nil })
}

// usedText formats the usage in an ended period, and says if it may still rise.
func (p endedPeriod) usedText() string {
	used := fmt.Sprint(p.Used)
	if p.Drawn > 0 {
		used += fmt.Sprintf(" + %d from the balance", p.Drawn)
	}
	switch {
	case p.AwaitsHome:
		return used + " (its home has not reported yet)"
	case p.Unreported > 0:
		return fmt.Sprintf("%s (and up to %d unreported)", used, p.Unreported)
	case p.Reserved > 0:
		return fmt.Sprintf("%s (and %d reserved)", used, p.Reserved)
	}
	return used
}

// correctedPeriodText returns the end of a sentence about a settlement or a refund that has corrected the period with the given end,
// or "" if that is 0.
func correctedPeriodText(endMs int64) string {
	if endMs == 0 {
		return ""
	}
	return ", which corrects the period that ended at " + formatSeconds(endMs)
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
	case r.Plan != "" && r.PlansFrom != "":
		return "the plan " + r.Plan + " in the key's record under " + r.PlansFrom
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
	known := *r
	known.Assumed = 0
	t.row("used", known.usedText())
	optional("assumed", fmt.Sprintf("%d more, which may or may not have been admitted", r.Assumed), r.Assumed != 0)
	optional("released", fmt.Sprintf("%d more, which no longer count, but may have been admitted", r.Released), r.Released != 0)
	optional("drawn", fmt.Sprintf("%d more, which the balance has paid", r.Drawn), r.Drawn != 0)
	optional("forgiven", fmt.Sprintf("%d more, by resets and refunds", r.Forgiven), r.Forgiven != 0)
	optional("leased", r.Leased, r.Leased != 0)
	optional("reserved", r.Reserved, r.Reserved != 0)
	optional("waiting", r.Waiting, r.Waiting != 0)
	optional("balance", fmt.Sprintf("%d in %s", r.Balance, r.Then), r.Then != "")
	t.row("remaining", r.remainingText())
	optional("resets", formatSeconds(r.ResetAtMs), r.ResetAtMs != 0)
	for _, p := range r.endedPeriods() {
		text := "used " + p.usedText()
		if p.Assumed != 0 {
			text += fmt.Sprintf(" and assumed %d", p.Assumed)
		}
		if p.window != "" {
			text += " in the window " + p.window
		}
		t.row(p.label, fmt.Sprintf("%s, from %s to %s", text, formatSeconds(p.StartMs), formatSeconds(p.EndMs)))
	}
	optional("paused", "until "+formatSeconds(r.PausedUntilMs), r.PausedUntilMs != 0)
	record, shared, terms := valueOf(r.Record), valueOf(r.SharedRecord), r.planRecord()
	optional("blocked", "until "+formatSeconds(r.BlockedUntilMs)+", for exceeding the limit",
		r.BlockedUntilMs > r.PausedUntilMs && record.Blocked == nil && shared.Blocked == nil)
	addBlock(&t, &record, "")
	addBlock(&t, &shared, " under "+r.PlansFrom)
	optional("plans from", r.PlansFrom, r.PlansFrom != "")
	r.addPlanAndExceptions(&t, &record)
	optional("period", "from "+formatSeconds(valueOf(terms.PeriodStartMs))+" to "+formatSeconds(valueOf(terms.PeriodEndMs)),
		terms.PeriodStartMs != nil || terms.PeriodEndMs != nil)
	for _, x := range wire.RecordTexts(record.ToChange().Record) {
		t.row(x.Label, x.Text)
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
	if _, err := io.WriteString(w, "\n"+wrapParagraph(oneLine(r.Explanation+r.commandsText()))); err != nil {
		return fmt.Errorf("write the output: %w", err)
	}
	return nil
}

// planRecord returns the record that has the key's plan and billing period, which may be zero.
func (r *keyText) planRecord() jsonv1.KeyRecord {
	if r.PlansFrom != "" {
		return valueOf(r.SharedRecord)
	}
	return valueOf(r.Record)
}

// addBlock adds the block of a record to t, if it has one. place follows the end of the block.
func addBlock(t *table, record *jsonv1.KeyRecord, place string) {
	if record.Blocked != nil {
		t.row("blocked", "until "+cmp.Or(formatMillis(valueOf(record.BlockedUntilMs)), "it is unblocked")+place)
	}
	if record.BlockNote != nil {
		t.row("because", *record.BlockNote)
	}
}

// commandsText returns the sentences that follow the explanation of a denial and name the commands for its advice, or "".
func (r *keyText) commandsText() (text string) {
	isUsedUp := r.Reason == strategy.ReasonLimit.String() || r.Reason == strategy.ReasonInsufficientBalance.String()
	if r.Then != "" && isUsedUp {
		return " See tkcoord key topup and tkcoord key set."
	}
	switch r.Reason {
	case strategy.ReasonBlocked.String():
		return " See tkcoord key unblock."
	case strategy.ReasonInsufficientBalance.String():
		if !r.Prepaid { // The policy is a lifetime allowance.
			return " See tkcoord key set and tkcoord key reset."
		}
		return " See tkcoord key topup."
	case strategy.ReasonLeasedElsewhere.String():
		return " See tkcoord key topup."
	case strategy.ReasonReserved.String():
		return " See tkcoord key reservation."
	case strategy.ReasonTooLarge.String(), strategy.ReasonFairShare.String(), strategy.ReasonTooManyKeys.String():
		text = " See tkcoord key set."
	case strategy.ReasonLimit.String():
		if r.InFlight {
			return " See tkcoord key set."
		}
		text = " See tkcoord key set and tkcoord key reset."
		if r.Assumed > 0 {
			text = " See tkcoord key set, tkcoord key reset and tkcoord policy release-assumed."
		}
	default:
		return ""
	}
	if i := slices.IndexFunc(r.Windows, func(w jsonv1.KeyStatus) bool { return !w.Allowed }); i >= 0 {
		text += " To raise the window's limit, add --window " + r.Windows[i].Window + "."
	}
	return text
}

// addPlanAndExceptions adds what the row of the limit does not say about the key's record.
func (r *keyText) addPlanAndExceptions(t *table, record *jsonv1.KeyRecord) {
	until := func(ms int64) string {
		if ms == 0 {
			return ""
		}
		return ", until " + formatMillis(ms)
	}
	terms := r.planRecord()
	if plan := valueOf(terms.Plan); plan != "" && (plan != r.Plan || terms.PlanExpiresAtMs != nil) {
		t.row("plan", plan+until(valueOf(terms.PlanExpiresAtMs)))
	}
	size := policy.Size{
		Limit: valueOf(record.Limit), Burst: valueOf(record.Burst), Unlimited: valueOf(record.Unlimited),
		Weight: fair.Weight(math.Round(valueOf(record.Weight) * float64(fair.One))),
	}
	if size != (policy.Size{}) && (terms.Plan != nil || record.ExpiresAtMs != nil) {
		t.row("exception", size.String()+until(valueOf(record.ExpiresAtMs)))
	}
	for _, name := range slices.Sorted(maps.Keys(record.Windows)) {
		w := record.Windows[name]
		size := policy.Size{Limit: valueOf(w.Limit), Burst: valueOf(w.Burst), Unlimited: w.Unlimited}
		t.row("exception", size.String()+" in the window "+name+until(w.ExpiresAtMs))
	}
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
		t.row(x.Window, x.limitText(), x.countedText(), x.remainingText(), formatSeconds(x.ResetAtMs), x.verdict())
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
		t.row(cmp.Or(h.Name, "(its session has ended)"), kind, usedAndAssumedText(h.Used, h.Assumed), h.Leased)
	}
	if r.OmittedHolders > 0 {
		t.row(fmt.Sprintf("and %d more", r.OmittedHolders))
	}
	return t.write(w)
}
