package replay

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/cmd/tkcoord/replay/trafficlog"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

const (
	// maxTalliedKeys bounds the keys whose changed decisions a tally remembers.
	maxTalliedKeys = 200_000
	// maxExamples bounds Skipped.Examples.
	maxExamples = 3
)

// A tally builds a report from the outcomes of the two runs.
type tally struct {
	report   Report
	changes  []policy.Change
	from, to clock.Millis
	policies map[string]*Counts
	// domains has the Domain policies under which any request was replayed.
	domains map[string]bool
	keys    map[policyKey]*KeyReport
	maxKeys int
	skipped map[SkipReason]*Skipped
}

func newTally(changes []policy.Change) *tally {
	return &tally{
		report:  Report{Policies: []PolicyReport{}, Skipped: []Skipped{}, Malformed: []*trafficlog.LineError{}, Untested: []string{}},
		changes: changes, policies: make(map[string]*Counts), domains: make(map[string]bool),
		keys: make(map[policyKey]*KeyReport), maxKeys: maxTalliedKeys, skipped: make(map[SkipReason]*Skipped),
	}
}

// skip counts n requests that are not replayed, and returns the total for that reason. example may be
// empty.
func (t *tally) skip(why SkipReason, n int64, example string) int64 {
	s := t.skipped[why]
	if s == nil {
		s = &Skipped{Reason: why}
		t.skipped[why] = s
	}
	s.Count = min(s.Count+n, strategy.MaxCost) // A log may claim any number of dropped decisions.
	if example != "" && len(s.Examples) < maxExamples && !slices.Contains(s.Examples, example) {
		s.Examples = append(s.Examples, example)
	}
	return s.Count
}

// countMalformed counts a malformed line, and returns how many there have been.
func (t *tally) countMalformed(line *trafficlog.LineError) int64 {
	if len(t.report.Malformed) < MaxListedLines {
		t.report.Malformed = append(t.report.Malformed, line)
	}
	return t.skip(Malformed, 1, "")
}

// count counts a replayed request with its outcomes under the old and the new policies.
func (t *tally) count(req *trafficlog.Request, before, after *outcome) {
	r := &t.report
	if r.Requests == 0 {
		t.from = req.At
	}
	t.to = max(t.to, req.At)
	r.add(before.verdict, after.verdict, before.verdict, after.verdict)
	r.WholeSeconds += oneIf(req.WholeSecond)
	r.Pseudonymous += oneIf(req.Pseudonyms)
	if req.Recorded != trafficlog.NoVerdict {
		r.Recorded++
		r.Mismatched += oneIf((req.Recorded == trafficlog.Allowed) != (before.verdict == allowed))
	}
	if after.err != nil && before.verdict < denied {
		r.Failing++
		if r.Failure == "" {
			r.Failure = after.err.Error()
		}
	}
	if req.Domain != "" {
		t.domains[req.Domain] = true
	}
	t.countPolicies(before, after)
	switch {
	case after.verdict > before.verdict:
		t.countKeys(after, func(k *KeyReport, reason string) { k.NewlyDenied, k.Reason = k.NewlyDenied+1, reason })
	case after.verdict < before.verdict:
		t.countKeys(before, func(k *KeyReport, _ string) { k.NewlyAllowed++ })
	}
}

// add counts a request that has the verdicts before and after. ownBefore and ownAfter are the verdicts of
// the policy that c belongs to. The change of a verdict is attributed to the policies that cause the
// worse one.
func (c *Counts) add(before, after, ownBefore, ownAfter verdict) {
	c.Requests++
	c.DeniedBefore += oneIf(ownBefore > allowed)
	c.DeniedAfter += oneIf(ownAfter > allowed)
	c.NewlyAllowed += oneIf(after < before && ownBefore == before)
	if after > before && ownAfter == after {
		c.NewlyDenied++
		c.InShadow += oneIf(after == deniedInShadow)
	}
}

// countPolicies counts a request once under each policy that it has in either run.
func (t *tally) countPolicies(before, after *outcome) {
	seen := make([]string, 0, 8)
	for _, o := range [...]*outcome{before, after} {
		for i := range o.parts {
			name := o.parts[i].policy
			if slices.Contains(seen, name) {
				continue
			}
			seen = append(seen, name)
			c := t.policies[name]
			if c == nil {
				c = new(Counts)
				t.policies[name] = c
			}
			c.add(before.verdict, after.verdict, before.verdictUnder(name), after.verdictUnder(name))
		}
	}
}

// verdictUnder returns the worst verdict of the parts under one policy, but none that is worse than
// the request's.
func (o *outcome) verdictUnder(policyName string) (v verdict) {
	for i := range o.parts {
		if o.parts[i].policy == policyName {
			v = max(v, o.parts[i].verdict)
		}
	}
	return min(v, o.verdict)
}

// countKeys calls update once for each key that has caused the verdict of o.
func (t *tally) countKeys(o *outcome, update func(k *KeyReport, reason string)) {
	for i, p := range o.parts {
		if p.verdict < o.verdict || slices.Contains(o.parts[:i], p) {
			continue
		}
		k := t.keys[p.policyKey]
		if k == nil {
			if len(t.keys) >= t.maxKeys {
				t.forgetKeys()
			}
			k = &KeyReport{Policy: p.policy, Key: p.key}
			t.keys[p.policyKey] = k
		}
		update(k, p.reason)
	}
}

// forgetKeys removes the less affected half of the keys.
func (t *tally) forgetKeys() {
	t.report.KeysInexact, t.report.ChangedKeys = true, len(t.keys)
	for _, k := range t.sortedKeys()[len(t.keys)/2:] {
		delete(t.keys, policyKey{k.Policy, k.Key})
	}
}

// sortedKeys returns the keys in the order of Report.Keys.
func (t *tally) sortedKeys() []*KeyReport {
	return slices.SortedFunc(maps.Values(t.keys), func(a, b *KeyReport) int {
		if c := cmp.Or(cmp.Compare(b.NewlyDenied, a.NewlyDenied), cmp.Compare(b.NewlyAllowed, a.NewlyAllowed)); c != 0 {
			return c
		}
		return cmp.Or(cmp.Compare(a.Policy, b.Policy), cmp.Compare(a.Key, b.Key))
	})
}

// finish returns the report, with up to topKeys keys.
func (t *tally) finish(topKeys int) *Report {
	r := &t.report
	if r.Requests > 0 {
		r.From, r.To = time.UnixMilli(int64(t.from)).UTC(), time.UnixMilli(int64(t.to)).UTC()
	}
	for _, name := range slices.Sorted(maps.Keys(t.policies)) {
		r.Policies = append(r.Policies, PolicyReport{name, *t.policies[name]})
	}
	r.Keys, r.ChangedKeys = []KeyReport{}, max(r.ChangedKeys, len(t.keys))
	for _, k := range t.sortedKeys()[:min(topKeys, len(t.keys))] {
		r.Keys = append(r.Keys, *k)
	}
	for _, why := range slices.Sorted(maps.Keys(t.skipped)) {
		r.Skipped = append(r.Skipped, *t.skipped[why])
	}
	for i := range t.changes {
		if c := &t.changes[i]; c.Kind != policy.Unchanged && !t.isTested(c) {
			r.Untested = append(r.Untested, c.Name)
		}
	}
	return r
}

// isTested reports whether any request was replayed under the policy that c changes.
func (t *tally) isTested(c *policy.Change) bool {
	p := &c.New
	if c.Kind == policy.Delete {
		p = &c.Old
	}
	// Every domain has the policies for limit overrides, which no file mentions.
	return t.policies[c.Name] != nil || p.Kind == policy.Domain && t.domains[p.EnvoyDomain()] || p.IsOverride()
}

func oneIf(b bool) int64 {
	if b {
		return 1
	}
	return 0
}
