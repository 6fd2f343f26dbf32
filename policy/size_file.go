package policy

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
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

func sizesByName(s Sizes) map[string]Size { return maps.Collect(s.All()) }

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

// checkSizes returns an error for the first plan and the first pattern that is invalid or does not suit p.
func (p *Policy) checkSizes() error { return errors.Join(plansKey.check(p), patternsKey.check(p)) }

// check implements checkSizes for the key k.
func (k sizesKey) check(p *Policy) error {
	sizes := *k.of(p)
	switch {
	case sizes == "":
		return nil
	case !p.CountsKeys():
		return fmt.Errorf("%s %s", k.name, needCountsPerKey)
	case len(sizes) > MaxSizesBytes:
		return fmt.Errorf("%s take %d bytes, at most %d are allowed: give single keys their limits in key records",
			k.name, len(sizes), MaxSizesBytes)
	}
	for name, s := range sizes.All() {
		if err := cmp.Or(k.checkName(name), p.CheckSize(s)); err != nil {
			return fmt.Errorf("%s: %.40q: %w", k.name, name, err)
		}
	}
	if SizesOf(sizesByName(sizes)) != sizes {
		return fmt.Errorf("%s are not in order: %.40q", k.name, string(sizes))
	}
	return nil
}

const needCountsPerKey = "need a policy that counts each key separately: a strategy, a token budget, or concurrency with perKey"

// readPlansAndPatterns reads the keys plans and patterns into p, and into the windows that they give sizes.
func (m section) readPlansAndPatterns(p *Policy, windows []Policy) {
	for _, k := range []sizesKey{plansKey, patternsKey} {
		switch all, ok := m.optionalMap(k.name, "a map from names to limits, such as "+k.example); {
		case !ok:
		case !p.CountsKeys():
			m.reject(all.line, all.at, "%s %s", k.name, needCountsPerKey)
		default:
			all.readSizes(k, p, windows)
		}
	}
}

// readSizes reads the section, which is the value of the key k, into p and its windows.
func (m section) readSizes(k sizesKey, p *Policy, windows []Policy) {
	problems := m.problems.count()
	// An entry replaces the pattern with the same name that the weights of a fairEscrow block have made.
	ofPolicy, ofWindows := sizesByName(*k.of(p)), map[string]map[string]Size{}
	var names []string
	for i := range windows {
		names, ofWindows[windows[i].Name] = append(names, windows[i].Name), map[string]Size{}
	}
	for i := range m.node.fields {
		e := &m.node.fields[i]
		s := newSection(m.fileParser, &e.node, m.at.to(e.key), e.line)
		if err := k.checkName(e.key); err != nil {
			m.reject(e.line, s.at, "%v", err)
		}
		if !s.isMap("expected an object, such as {limit: 100} or {unlimited: true}") {
			continue
		}
		sized, ok := s.optionalMap("windows", "a map from the names of the policy's windows to limits")
		ofPolicy[e.key] = s.readSize(p)
		if !ok {
			continue
		}
		for j := range sized.node.fields {
			f := &sized.node.fields[j]
			w := newSection(m.fileParser, &f.node, sized.at.to(f.key), f.line)
			switch index := slices.Index(names, f.key); {
			case len(names) == 0:
				w.reject(w.line, w.at, "the policy has no windows")
			case index < 0:
				w.reject(w.line, w.at, "got an unknown window: %v", suggestion{f.key, names})
			case ofPolicy[e.key].Unlimited:
				w.reject(w.line, w.at, "unlimited holds for all windows: remove one of the two")
			case w.isMap("expected an object, such as {limit: 100} or {unlimited: true}"):
				if size := w.readSize(&windows[index]); size != (Size{}) {
					ofWindows[f.key][e.key] = size
				}
			}
		}
	}
	if m.problems.count() > problems {
		return
	}
	*k.of(p) = SizesOf(ofPolicy)
	err := k.check(p)
	for i := range windows {
		w := &windows[i]
		*k.of(w) = SizesOf(ofWindows[w.Name])
		derived := *w
		*k.of(&derived) = completeSizes(*k.of(w), *k.of(p))
		err = cmp.Or(err, k.check(&derived))
	}
	if err != nil {
		m.reject(m.line, m.at, "%v", err)
	}
}

var sizeKeys = []string{"limit", "burst", "weight", "unlimited", "windows"}

// readSize reads the size that a plan or a pattern gives to p, which is a policy or a window.
func (m section) readSize(p *Policy) Size {
	problems := m.problems.count()
	limitKey, burstKey := "limit", "burst"
	switch {
	case p.Kind == Meter:
		limitKey = m.oneOf(limitKey, "budget")
	case p.Guard.PerKey:
		limitKey = m.oneOf(limitKey, "maxLimit")
	case p.Rate.Name == TokenBucket:
		burstKey = m.oneOf(burstKey, "capacity")
	}
	s := Size{
		Unlimited: m.boolean("unlimited"),
		Limit:     m.whole(limitKey, 1, int64(escrow.MaxCredits), 0),
		Burst:     m.whole(burstKey, 1, int64(escrow.MaxCredits), 0),
	}
	if e := m.find("weight"); e != nil {
		s.Weight = m.readWeight(e)
	}
	for i := range m.node.fields {
		// NB: These are errors in a file of version 1 too, because the key would get another limit
		// than its plan says.
		switch e := &m.node.fields[i]; {
		case slices.Contains(*m.readKeys, e.key):
		case slices.Contains(slices.Concat(policyKeys, blocks, guardKeys, []string{"budget", "weights"}), e.key):
			m.reject(e.line, m.at.to(e.key), "got %v: a plan or pattern changes only the size of a limit: write %s", &e.node, sizeHint(p))
		default:
			m.reject(e.line, m.at.to(e.key), "got an unknown key: %v", suggestion{e.key, sizeKeys})
		}
	}
	if m.problems.count() == problems && s != (Size{}) {
		if err := p.CheckSize(s); err != nil {
			m.reject(m.line, m.at, "%v", err)
		}
	}
	return s
}

// oneOf returns which of two keys with the same meaning the section has, and key if it has neither.
func (m section) oneOf(key, synonym string) string {
	e := m.find(synonym)
	if e == nil {
		return key
	}
	if m.find(key) != nil {
		m.reject(e.line, m.at.to(synonym), "means the same as %s: keep one of the two", key)
	}
	return synonym
}

// sizeHint names the keys that set the size of p's limit.
func sizeHint(p *Policy) string {
	switch {
	case p.Kind == Fair:
		return "weight"
	case p.Rate.Name == GCRA:
		return "limit or burst"
	case p.Rate.Name == TokenBucket:
		return "limit, which sets the capacity and scales refillPerSec with it, or capacity, which leaves refillPerSec alone"
	case p.Rate.Name == LeakyBucket:
		return "limit, which sets the length of the queue in units and scales ratePerSec with it, or burst, which leaves ratePerSec alone"
	}
	return "limit"
}

// sizes writes the key k.
func (w *writer) sizes(k sizesKey, p *Policy) { w.list = append(w.list, k.format(p)...) }

// format returns one setting for each plan or pattern of p, which includes the sizes of p's windows.
func (k sizesKey) format(p *Policy) (list []setting) {
	ofWindows := map[string][]string{}
	for _, w := range p.Windows.All() {
		for name, s := range k.of(&w).All() {
			ofWindows[name] = append(ofWindows[name], w.Name+": "+formatMap(sizePairs(s)))
		}
	}
	for name, s := range k.of(p).All() {
		pairs := sizePairs(s)
		if windows := ofWindows[name]; windows != nil {
			pairs = append(pairs, "windows: "+formatMap(windows))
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
	if s.Limit != 0 {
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
