package cli

import (
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/cmd/tkcoord/replay"
	"github.com/tkcoord/tkcoord/policy"
)

// skipTexts completes the phrase "not replayed: 3 requests" for each reason.
var skipTexts = map[replay.SkipReason]string{
	replay.Concurrency:       "under a concurrency limit",
	replay.NoKey:             "without the field of the key",
	replay.NoRule:            "that no Envoy rule limits",
	replay.Malformed:         "on malformed lines",
	replay.OutOfOrder:        "too far out of order (sort the log, or give each of its parts its own --replay)",
	replay.UnknownPolicy:     "under an unknown policy",
	replay.Invalid:           "with an error under both the old and the new policies",
	replay.UnsupportedRule:   "under an Envoy rule with quota mode, reserveFor or reported costs",
	replay.DroppedByRecorder: "that the recorder has dropped",
}

// newReplayResult adds the conclusions to the report of a replay with the given configuration and flags.
func newReplayResult(report *replay.Report, cfg replay.Config, f *replayFlags) *replayResult {
	r := &replayResult{Report: report, Exceeded: []string{}, keyFields: f.keys}
	if len(f.keys) == 0 && len(f.policies) > 0 {
		r.keyFields = []string{"client"}
	}
	for _, records := range cfg.Records {
		r.KeyRecords += len(records)
	}
	for _, b := range f.exceededBounds(report) {
		r.Exceeded = append(r.Exceeded, b.flag)
	}
	note := func(applies bool, format string, args ...any) {
		if applies {
			r.Notes = append(r.Notes, fmt.Sprintf(format, args...))
		}
	}
	hasPatterns := slices.ContainsFunc(cfg.Changes, func(c policy.Change) bool {
		return len(c.Old.Patterns) > 0 || len(c.New.Patterns) > 0
	})
	note(true, "both runs start from empty counts, so a limit whose period is longer than the log denies more in reality")
	note(len(f.against) > 0, "key records are not applied, because --against reads no cluster")
	note(r.KeyRecords > 0, "both runs have the cluster's %s", pluralize(r.KeyRecords, "key record"))
	note(r.SkippedRecords > 0, "the plan or limit of %s does not suit its policy, and is left out",
		pluralize(r.SkippedRecords, "key record"))
	note(r.Pseudonymous > 0 && hasPatterns, "the log has pseudonyms, which no key pattern matches")
	note(r.Pseudonymous > 0 && r.KeyRecords > 0 && f.secretFile == "",
		"the log has pseudonyms, to which no key record applies without --pseudonym-secret-file")
	note(r.WholeSeconds > 0 && f.spread,
		"the log has only whole seconds, so requests are spread evenly over their second, which hides shorter bursts")
	note(r.WholeSeconds > 0 && !f.spread, "the log has only whole seconds, so all requests of a second arrive at once")
	note(r.InShadow > 0, "the newly denied requests include %d that only a limit in shadow mode would deny", r.InShadow)
	note(r.Failing > 0, "the newly denied requests include %d with an error, such as: %s", r.Failing, safeText(r.Failure, 200))
	note(r.Mismatched > 0, "the run with the old policies differs from the log in %s of %d recorded decisions",
		formatShare(r.Mismatched, r.Recorded), r.Recorded)
	for _, l := range r.Logs {
		note(l.Ignored > 0, "%s has %s without a request to replay, such as a proxy's own messages", l.Log, pluralize(l.Ignored, "line"))
	}
	note(len(r.Untested) > 0, "no request tests the change of %s", listSafely(r.Untested))
	return r
}

// write prints the result as text.
func (r *replayResult) write(w io.Writer) error {
	var b strings.Builder
	b.WriteString("\nreplayed " + pluralize(r.Requests, "request"))
	if r.Requests > 0 {
		fmt.Fprintf(&b, " from %s to %s\n", r.From.Format(time.RFC3339), r.To.Format(time.RFC3339))
		fmt.Fprintf(&b, "newly denied:  %s\n", formatShare(r.NewlyDenied, r.Requests))
		fmt.Fprintf(&b, "newly allowed: %s\n\n", formatShare(r.NewlyAllowed, r.Requests))
		var t table
		t.row("POLICY", "REQUESTS", "DENIED", "NEWLY DENIED", "NEWLY ALLOWED")
		for _, p := range r.Policies {
			t.row(p.Policy, p.Requests, fmt.Sprintf("%d -> %d", p.DeniedBefore, p.DeniedAfter), p.NewlyDenied, p.NewlyAllowed)
		}
		_ = t.write(&b) // A strings.Builder does not fail.
		r.writeKeys(&b)
	}
	b.WriteString("\n")
	for _, s := range r.Skipped {
		text := fmt.Sprintf("not replayed: %s %s", pluralize(s.Count, "request"), skipTexts[s.Reason])
		if s.Reason == replay.NoKey && len(r.keyFields) > 0 {
			text += " (" + strings.Join(r.keyFields, ", ") + ")"
		}
		if len(s.Examples) > 0 {
			text += ": " + listSafely(s.Examples)
		}
		b.WriteString(wrapText("", text))
	}
	for _, note := range r.Notes {
		b.WriteString(wrapText("", "note: "+note))
	}
	if _, err := io.WriteString(w, b.String()); err != nil {
		return fmt.Errorf("write the output: %w", err)
	}
	return nil
}

// writeKeys prints the table of the most affected keys, if there are any.
func (r *replayResult) writeKeys(b *strings.Builder) {
	if len(r.Keys) == 0 {
		return
	}
	policyWidth := len("POLICY")
	for _, k := range r.Keys {
		policyWidth = max(policyWidth, len(k.Policy))
	}
	keyWidth := max(24, terminalWidth-policyWidth-len("    NEWLY DENIED  NEWLY ALLOWED"))
	var t table
	t.row("POLICY", "KEY", "NEWLY DENIED", "NEWLY ALLOWED")
	for _, k := range r.Keys {
		key := safeText(k.Key, keyWidth)
		if key == "" || key == "-" || key != strings.TrimSpace(key) {
			key = strconv.Quote(key)
		}
		t.row(k.Policy, key, k.NewlyDenied, k.NewlyAllowed)
	}
	b.WriteString("\n")
	_ = t.write(b) // A strings.Builder does not fail.
	switch more := r.ChangedKeys - len(r.Keys); {
	case r.KeysInexact:
		fmt.Fprintf(b, "and at least %d more keys; with so many, the counts above are lower bounds\n", more)
	case more > 0:
		fmt.Fprintf(b, "and %s (--replay-top shows more)\n", pluralize(more, "other key"))
	}
}

// safeText makes text from a log safe to print. It escapes backslashes and all characters that are not
// printable as Go does, and shortens the result in its middle to at most width characters.
func safeText(s string, width int) string {
	quoted := strconv.Quote(s)
	text := []rune(strings.ReplaceAll(quoted[1:len(quoted)-1], `\"`, `"`))
	if len(text) <= width {
		return string(text)
	}
	head := (width - len("...")) * 2 / 3
	return string(text[:head]) + "..." + string(text[len(text)-(width-len("...")-head):])
}

// listSafely joins the first few of some texts from a log, and says how many more there are.
func listSafely(texts []string) string {
	const most = 5
	var shown []string
	for _, text := range texts[:min(most, len(texts))] {
		shown = append(shown, safeText(text, 200))
	}
	if len(texts) > most {
		return fmt.Sprintf("%s and %d more", strings.Join(shown, ", "), len(texts)-most)
	}
	return strings.Join(shown, ", ")
}

// formatShare formats n with its percentage of total, such as "12 (0.35%)".
func formatShare(n, total int64) string {
	percent := 100 * float64(n) / float64(max(total, 1))
	switch {
	case n == 0:
		return "0"
	case percent < 0.01:
		return fmt.Sprintf("%d (less than 0.01%%)", n)
	}
	return fmt.Sprintf("%d (%.2f%%)", n, percent)
}
