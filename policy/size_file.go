package policy

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
)

// A sizesKey describes one of the two keys of a policy file whose values map names to sizes.
type sizesKey struct {
	name    string
	example string
	// removedNote is the format of the note for removed entries. Its argument lists their names.
	removedNote string
	// of returns the field that holds the key's value.
	of        func(*Policy) *Sizes
	checkName func(string) error
}

var (
	plansKey = sizesKey{
		name: "plans", example: "{pro: {limit: 100}}", removedNote: noteNoPlan,
		of: func(p *Policy) *Sizes { return &p.Plans }, checkName: checkPlanName,
	}
	patternsKey = sizesKey{
		name: "patterns", example: `{"trial:*": {limit: 100}}`, removedNote: noteNoPattern,
		of: func(p *Policy) *Sizes { return &p.Patterns }, checkName: checkPattern,
	}
)

// checkPlanName returns an error if name is not valid as the name of a plan.
func checkPlanName(name string) error {
	if !isPrintable(name, MaxPlanNameLen) || strings.Contains(name, "*") || isReservedKey(name) {
		return fmt.Errorf("the name of a plan has 1 to %d bytes of UTF-8, without * and control characters", MaxPlanNameLen)
	}
	return nil
}

// isPrintable reports whether s has 1 to maxLen bytes of UTF-8 without control characters.
func isPrintable(s string, maxLen int) bool {
	return s != "" && len(s) <= maxLen && utf8.ValidString(s) && !strings.ContainsFunc(s, unicode.IsControl)
}

// check returns an error for the first entry of the key k that is invalid or does not suit p.
func (k sizesKey) check(p *Policy) error {
	sizes, length := *k.of(p), 0
	if len(sizes) > 0 && !p.CountsKeys() {
		return errNeedCountsPerKey
	}
	for name, s := range sizes.All() {
		if err := cmp.Or(k.checkName(name), p.CheckSize(s)); err != nil {
			return fmt.Errorf("%.40q: %w", name, err)
		}
		length += len(name) + max(len(s.String()), minSizeBytes)
	}
	if length > MaxSizesBytes {
		return fmt.Errorf("they take %d bytes, at most %d are allowed: give single keys their limits in key records", length, MaxSizesBytes)
	}
	return nil
}

// minSizeBytes is the least that a Size counts towards MaxSizesBytes.
const minSizeBytes = len("limit 1")

var errNeedCountsPerKey = errors.New("needs a policy that counts each key separately: add `perKey: true` to its concurrency")

const sizeExample = "expected a map, such as {limit: 100} or {unlimited: true}"

// readPlansAndPatterns reads the keys plans and patterns into p, and into the windows that they give sizes.
func (m section) readPlansAndPatterns(p *Policy) {
	for _, k := range []sizesKey{plansKey, patternsKey} {
		switch all, ok := m.optionalMap(k.name, "a map from names to limits, such as "+k.example); {
		case !ok:
		case !p.CountsKeys():
			m.reject(all.line, all.at, "%v", errNeedCountsPerKey)
		default:
			all.readSizes(k, p)
		}
	}
}

// readSizes reads the section, which is the value of the key k, into p, its windows and its fallback.
func (m section) readSizes(k sizesKey, p *Policy) {
	for i := range m.node.fields {
		e := &m.node.fields[i]
		s := m.child(e)
		if err := k.checkName(e.key); err != nil {
			m.reject(e.line, s.at, "%v", err)
		}
		if !s.isMap(sizeExample) {
			continue
		}
		ofWindows, sizesWindows := s.optionalMap("windows", "a map from the names of the policy's windows to limits")
		ofFallback, sizesFallback := s.optionalMap(FallbackName, "the limit in the policy's fallback, such as {limit: 100}")
		k.of(p).Set(e.key, s.readSize(p))
		if sizesWindows {
			ofWindows.readWindowSizes(k, p, e.key)
		}
		if sizesFallback {
			ofFallback.readFallbackSize(k, p, e.key)
		}
	}
}

// readWindowSizes reads the sizes that the named plan or pattern of p gives to the windows of p.
func (m section) readWindowSizes(k sizesKey, p *Policy, name string) {
	var windows []string
	for i := range p.Windows {
		windows = append(windows, p.Windows[i].Name)
	}
	for i := range m.node.fields {
		e := &m.node.fields[i]
		switch w, index := m.child(e), slices.Index(windows, e.key); {
		case len(windows) == 0:
			w.reject(w.line, w.at, "the policy has no windows")
		case index < 0:
			w.reject(w.line, w.at, "got an unknown window: %v", suggestion{e.key, windows})
		case (*k.of(p))[name].Unlimited:
			w.reject(w.line, w.at, "unlimited holds for all windows: remove one of the two")
		case w.isMap(sizeExample):
			if size := w.readSize(&p.Windows[index]); size != (Size{}) {
				k.of(&p.Windows[index]).Set(name, size)
			}
		}
	}
}

var sizeKeys = []string{"limit", "burst", "weight", "unlimited", "windows", FallbackName}

// readSize reads the size that a plan or a pattern gives to p, which is a policy, a window or a fallback.
func (m section) readSize(p *Policy) Size {
	m.respell(sizeSpelling)
	problems := m.problems.count()
	s := Size{
		Unlimited: m.boolean("unlimited"),
		Limit:     m.whole("limit", 0, int64(escrow.MaxCredits), 0),
		Burst:     m.whole("burst", 1, int64(escrow.MaxCredits), 0),
	}
	s.ZeroLimit = s.Limit == 0 && m.find("limit") != nil
	if e := m.find("weight"); e != nil {
		s.Weight = m.readWeight(e)
	}
	for _, key := range policyKeys {
		if e := m.node.find(key); e != nil && !slices.Contains(*m.readKeys, key) {
			m.find(key)
			m.reject(e.line, m.at.to(key), "got %v: a plan or pattern changes only the size of a limit: write %s", &e.node, sizeHint(p))
		}
	}
	m.reportUnread("", sizeKeys)
	if m.problems.count() == problems && s != (Size{}) {
		if err := p.CheckSize(s); err != nil {
			m.reject(m.line, m.at, "%v", err)
		}
	}
	return s
}

// readWeight returns the value of a field as a weight, or 0 if it is invalid.
func (m section) readWeight(f *field) fair.Weight {
	maxWeight := float64(fair.MaxWeight / fair.One)
	x, ok := m.numberOf(f)
	if !ok || x < 1/float64(fair.One) || x > maxWeight {
		m.reject(f.node.line, m.at.to(f.key), "got %v: weight must be a positive number, from 0.001 to %v", &f.node, maxWeight)
		return 0
	}
	n := fair.Weight(math.Round(x * float64(fair.One)))
	if counts := float64(n) / float64(fair.One); counts != x {
		m.warnOrReject(f.node.line, m.at.to(f.key), "got %v: a weight has at most three decimals: write %v", &f.node, counts)
	}
	return n
}

// sizeHint names the keys that set the size of p's limit.
func sizeHint(p *Policy) string {
	switch {
	case p.Kind == FairShare:
		return "weight"
	case p.Rate.HasBurst():
		return "limit or burst"
	}
	return "limit"
}

// format returns one setting for each plan or pattern of p, which includes the sizes of p's windows and fallback.
func (k sizesKey) format(p *Policy) (list []setting) {
	ofWindows := map[string][]string{}
	for _, w := range p.Windows {
		for name, s := range k.of(&w).All() {
			ofWindows[name] = append(ofWindows[name], w.Name+": "+formatMap(sizePairs(s)))
		}
	}
	for name, s := range k.of(p).All() {
		pairs := sizePairs(s)
		if windows := ofWindows[name]; windows != nil {
			pairs = append(pairs, "windows: "+formatMap(windows))
		}
		if p.Fallback != nil && k.of(p.Fallback).Has(name) {
			pairs = append(pairs, FallbackName+": "+formatMap(sizePairs((*k.of(p.Fallback))[name])))
		}
		list = append(list, setting{block: k.name, key: formatKey(name), value: formatMap(pairs)})
	}
	return list
}

// sizePairs returns the fields that s sets, each as "key: value".
func sizePairs(s Size) (pairs []string) {
	if s.Unlimited {
		pairs = append(pairs, "unlimited: true")
	}
	if s.Limit != 0 || s.ZeroLimit {
		pairs = append(pairs, "limit: "+strconv.FormatInt(s.Limit, 10))
	}
	if s.Burst != 0 {
		pairs = append(pairs, "burst: "+strconv.FormatInt(s.Burst, 10))
	}
	if s.Weight != 0 {
		pairs = append(pairs, "weight: "+formatNumber(float64(s.Weight)/float64(fair.One)))
	}
	return pairs
}
