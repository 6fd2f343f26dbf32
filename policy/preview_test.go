package policy

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
)

// apply applies changes to current, using only the information in the changes.
func apply(current []Policy, changes []Change) []Policy {
	set := byName(current)
	for _, c := range changes {
		switch c.Kind {
		case Add, Update:
			set[c.Name] = c.New
		case Delete:
			delete(set, c.Name)
		}
	}
	var out []Policy
	for _, p := range set {
		out = append(out, p)
	}
	slices.SortFunc(out, func(a, b Policy) int { return strings.Compare(a.Name, b.Name) })
	return out
}

// Applying the previewed changes to current gives wanted, plus, without prune, the policies that only
// current has. Each change describes itself accurately.
func TestPreviewLeadsToWanted(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		current := drawPolicies(t, "current", shortName)
		wanted := drawPolicies(t, "wanted", shortName)
		for i := range wanted { // make some policies similar, which random ones never are
			if j := slices.IndexFunc(current, func(p Policy) bool { return p.Name == wanted[i].Name }); j >= 0 &&
				rapid.Bool().Draw(t, "near") {
				limit := wanted[i].Limit
				wanted[i] = current[j]
				if limit > 0 && current[j].Limit > 0 && rapid.Bool().Draw(t, "other limit") {
					wanted[i].Limit = limit
				}
			}
		}
		prune := rapid.Bool().Draw(t, "prune")
		changes := Preview(current, wanted, prune)

		want := wanted
		if !prune {
			want = apply(current, []Change{})
			for _, p := range wanted {
				want = apply(want, []Change{{Kind: Add, Name: p.Name, New: p}})
			}
		}
		if got := apply(current, changes); !equalPolicies(got, want) {
			t.Fatalf("Preview(%+v, %+v, %v)\n= %v\nleads to %+v", current, wanted, prune, changes, got)
		}
		if !slices.IsSortedFunc(changes, func(a, b Change) int { return strings.Compare(a.Name, b.Name) }) {
			t.Fatalf("changes are not sorted: %v", changes)
		}
		for _, c := range changes {
			before, existed := byName(current)[c.Name]
			after, exists := byName(want)[c.Name]
			if !c.Old.Equal(before) || !c.New.Equal(after) {
				t.Fatalf("%+v: want old %+v, new %+v", c, before, after)
			}
			kind := Unchanged
			switch {
			case !existed:
				kind = Add
			case !exists:
				kind = Delete
			case !before.Equal(after):
				kind = Update
			}
			explained := kind != Update || len(c.Notes) > 0
			// A domain without rules has no keys.
			hasKeys := before.Kind != Domain && after.Kind != Domain || len(before.Rules)+len(after.Rules) > 0
			if c.Kind != kind || (len(c.Fields) > 0) != (kind != Unchanged && hasKeys) || !explained {
				t.Fatalf("%+v: want kind %s with its fields and notes", c, kind)
			}
		}
	})
}

func TestPreviewReads(t *testing.T) {
	current := mustParse(t, `policies:
  cadence: {limit: 10, period: 1m}
  gone: {limit: 10, period: month, timezone: "+01:00"}
  lower: {limit: 10, period: 1m, maxKeys: 100}
  origin: {limit: 10, period: 1m, throttlekit: {strategy: fixedWindow}}
  raise: {limit: 10, period: 1m, maxKeys: 100}
  same: {limit: 10, period: 1m}
  to-bucket: {limit: 10, period: 1m}
  to-concurrency: {strategy: gcra, limit: 10, period: 1m, leasing: {batch: 5}}
  to-lease: {strategy: gcra, limit: 10, period: 1m}
  to-overdraft: {concurrency: {limit: 512, adaptive: {min: 4}}}
`)
	wanted := mustParse(t, `policies:
  cadence: {limit: 10, period: month, timezone: "+01:00"}
  lower: {limit: 5, period: 1m, maxKeys: 10}
  "new: one": {limit: 7, period: week}
  origin: {limit: 10, period: 1m, throttlekit: {strategy: quota}}
  raise: {limit: 20, period: 1m, maxKeys: 1000}
  same: {limit: 10, period: 1m}
  to-bucket: {strategy: tokenBucket, limit: 0.5, period: 1s, burst: 10}
  to-concurrency: {concurrency: {limit: 512, adaptive: {min: 4}}}
  to-lease: {strategy: gcra, limit: 10, period: 1s, burst: 5, leasing: {batch: 5}}
  to-overdraft: {limit: 10, period: 1m, overdraft: true}
`)
	var b strings.Builder
	for _, prune := range []bool{true, false} {
		changes := Preview(current, wanted, prune)
		fmt.Fprintf(&b, "prune %v: %s\n\n", prune, Summary(changes))
		for _, c := range changes {
			b.WriteString(c.String())
		}
		b.WriteByte('\n')
	}
	text, err := json.MarshalIndent(Preview(current, wanted, true), "", "  ")
	if err != nil {
		t.Fatal(err)
	}
	golden(t, "testdata/preview.want", b.String()+string(text)+"\n")
}

// A change of plans, patterns, windows or blockFor lists what differs, and says what happens to the keys.
func TestPreviewMentionsTheSketchOnlyWhereItApplies(t *testing.T) {
	for period, want := range map[string]bool{"month": true, "never": false} {
		text := Preview(nil, mustParse(t, "policies: {api: {limit: 10, period: "+period+"}}"), false)[0].String()
		if got := strings.Contains(text, "sketch"); got != want {
			t.Errorf("period %s: the preview mentions a sketch: got %t, want %t\n%s", period, got, want, text)
		}
	}
}

func TestPreviewOfSizesAndWindows(t *testing.T) {
	parse := func(text string) []Policy {
		return mustParse(t, "policies:\n  api:\n    limit: 10\n    period: 1h\n"+text)
	}
	var b strings.Builder
	current := parse("")
	for _, text := range []string{`
    plans: {pro: {limit: 100}, gold: {limit: 500}}
    patterns: {"trial:*": {limit: 2}}`, `
    plans: {pro: {limit: 50}}`, `
    plans: {pro: {limit: 50}}
    blockFor: 15m
    windows: {second: {strategy: gcra, limit: 2, period: 1s}, minute: {limit: 5, period: 1m}}`, `
    plans: {pro: {limit: 50, windows: {second: {limit: 9}}}}
    blockFor: 15m
    windows: {second: {strategy: gcra, limit: 3, period: 1s}, minute: {limit: 4, period: 1m}}`, `
    plans: {pro: {limit: 50}}`,
	} {
		wanted := parse(text)
		b.WriteString(Preview(current, wanted, false)[0].String())
		current = wanted
	}
	golden(t, "testdata/preview_sizes.want", b.String())
}

// The notes treat a token budget as a fixed window with an overdraft, whose counter is its prefix.
func TestNotesOfTokenBudgets(t *testing.T) {
	const (
		window = "strategy: fixedWindow, limit: 1000, period: 1m"
		tokens = "tokenBudget: {budget: 1000, windowMs: 60000}"
		fleet  = "fleetBudget: {budget: 1000, windowMs: 60000}"
		shared = "fleetBudget: {budget: 1000, windowMs: 60000, prefix: team}"
	)
	parse := func(spec string) Policy { return mustParse(t, throttleKitFile(spec))[0] }
	for _, tt := range []struct {
		before, after string
		want          []string
	}{
		{window, tokens, []string{noteOverdraft}},
		{fleet, window, []string{noteNoOverdraft}},
		{tokens, fleet, []string{noteOrigin}},
		{tokens, strings.Replace(tokens, "60000", "120000", 1), []string{noteRevoke + "30s"}},
		{tokens, strings.Replace(tokens, "1000", "500", 1), []string{noteRecall + "30s"}},
		{shared, strings.Replace(shared, "1000", "500", 1), []string{noteLower}},
		{shared, tokens, []string{fmt.Sprintf(noteCounter, "p", "team"), noteLease + "30s"}},
		{tokens, "strategy: gcra, limit: 1000, period: 1m", []string{noteReset, noteNoOverdraft, noteLease + "5s"}},
	} {
		if got := effects(parse(tt.before), parse(tt.after)); !slices.Equal(got, tt.want) {
			t.Errorf("from %s to %s:\ngot  %q\nwant %q", tt.before, tt.after, got, tt.want)
		}
	}
}

// A preview that adds a policy says whether the policy can be leased, and if not, why.
func TestLeasingNote(t *testing.T) {
	const large = "strategy: gcra, limit: 1000, period: 1s"
	for settings, want := range map[string]string{
		large: "can be leased: edges that cannot reach the cluster keep spending their leased credits for up to 5s",
		"strategy: tokenBucket, limit: 1, period: 1s, burst: 132":      "busy keys can be leased",
		"strategy: slidingWindow, limit: 1000, period: 1s":             "busy keys can be leased",
		"limit: 10, period: 1s, leasing: {batch: 2}":                   "busy keys can be leased",
		"strategy: slidingWindowLog, limit: 131, period: 1s":           "the limit is too small",
		"strategy: leakyBucket, limit: 1000, period: 1s, maxDelay: 1s": "leakyBucket",
		large + ", burst: 20, leasing: {batch: 2}":                     "the burst is too small",
		large + ", burst: 20, plans: {pro: {burst: 500}}":              "only keys whose plan or pattern has a burst",
		"limit: 1000, period: 1s, overdraft: true":                     "busy keys can be leased",
		"limit: 1000, period: 1s, overdraft: true, counter: team":      "counter is not its own name",
		"limit: 1000, period: month":                                   "a calendar period and no leasing block",
		"limit: 1000, period: day, overdraft: true":                    "a calendar period and no leasing block",
		"limit: 1000, period: month, leasing: {}":                      "busy keys can be leased",
		"limit: 1000, period: month, fleetLeases: true":                "busy keys can be leased",
		"limit: 399, period: month":                                    "a lease needs 400 or more",
		"limit: 399, period: month, leasing: {}":                       "a lease needs 400 or more",
		"limit: 399, period: 1h":                                       "a lease needs 400 or more",
		"limit: 400, period: 1h":                                       "busy keys can be leased",
		"strategy: gcra, limit: 399, period: 1d":                       "a lease needs 400 or more",
		"limit: 10, period: month":                                     "the limit is too small",
		large + ", leasing: never":                                     "leasing: never",
		large + ", blockFor: 1m":                                       "blockFor",
		large + ", windows: {day: {limit: 100000, period: 1d}}":        "several windows",
	} {
		if notes := effectsOfAdding(mustParse(t, nativeFile(settings))[0]); len(notes) != 1 || !strings.Contains(notes[0], want) {
			t.Errorf("%s: got %q, want %q", settings, notes, want)
		}
	}
}

func TestPreviewSaysWhoSharesACount(t *testing.T) {
	for batch, want := range map[string]string{
		"period: day, counter: team": "these policies share the count of each key: batch, team",
		"period: day, counter: taem": `warning: shares its count with no policy, because no other has the counter "taem"`,
		"period: 1d, counter: team":  `warning: shares its count with no policy, because no other has the counter "team"`,
	} {
		current := mustParse(t, "policies: {team: {limit: 20, period: day}}")
		change := Preview(current, mustParse(t, "policies: {batch: {limit: 15, "+batch+"}}"), false)[0]
		if !strings.Contains(change.String(), want) {
			t.Errorf("%s: got\n%vwant the note %q", batch, change, want)
		}
	}
}

func TestPreviewWarnsOfALimitBelowOneUnit(t *testing.T) {
	for spec, warns := range map[string]bool{"tokenBucket": true, "slidingWindow": true, "tokenBucket, burst: 1": false} {
		change := Preview(nil, mustParse(t, "policies: {p: {limit: 0.5, period: 1s, strategy: "+spec+"}}"), false)[0]
		if strings.Contains(change.String(), "warning: admits nothing") != warns {
			t.Errorf("%s: got\n%v", spec, change)
		}
	}
}

func TestPreviewExplainsTheChangeToExactCounts(t *testing.T) {
	quota := Policy{Name: "p", Strategy: FixedWindow, Limit: 1000, Cadence: escrow.Cadence{Kind: escrow.CalendarMonth}, MaxKeys: 10}
	leased, strict, paid, journaled := quota, quota, quota, quota
	leased.Leasing.ByNodes = true
	strict.Leasing.Never, strict.OnMaxKeys = true, Deny
	paid.Then, paid.Cadence.BillingPeriods = "credits", true
	journaled.Journal = true
	all := []string{noteNoLeasing, noteAwaitsDraw, noteAwaitsPeriod, noteKeepsEstimates, overflowNotes[Deny]}
	for _, c := range []struct {
		before, after Policy
		want          []string
	}{
		{leased, paid, all},
		{quota, paid, all[1:]},
		{leased, quota, all[:1]},
		{leased, journaled, []string{noteNoLeasing, noteKeepsEstimates, overflowNotes[Deny]}},
		{strict, paid, []string{overflowNotes[Deny]}},
		{journaled, paid, nil},
	} {
		got := effects(c.before, c.after)
		for _, note := range all {
			if slices.Contains(got, note) != slices.Contains(c.want, note) {
				t.Errorf("from %+v to %+v: got the notes %q, which are wrong about %q", c.before, c.after, got, note)
			}
		}
	}
}
