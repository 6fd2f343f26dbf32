package policy

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// MaxWindows is the number of windows that a policy may have in addition to its own limit.
const MaxWindows = 7

// WindowSeparator stands between the name of a policy and the name of one of its windows, as in
// api@second. Operations on keys accept such a name in place of a policy's name.
const WindowSeparator = "@"

// Windows is an immutable list of the additional limits of a policy, sorted by name. A request is
// charged to the policy's own limit and to all of its windows, or to none of them.
//
// Each window is described by a Policy with the window's name, kind, strategy, limit and Shadow, and
// with the sizes that the policy's plans and patterns give to the window. Its other fields are zero. The
// zero Windows is empty, and two Windows are == if their elements are.
type Windows struct {
	// list is nil or a windowList. Unlike a slice or a pointer, an interface is compared by content.
	list any
}

type windowList struct {
	first Policy
	rest  Windows
}

// WindowsOf returns the list of the given windows.
func WindowsOf(windows []Policy) (w Windows) {
	sorted := slices.SortedStableFunc(slices.Values(windows), func(a, b Policy) int { return strings.Compare(a.Name, b.Name) })
	for _, first := range slices.Backward(sorted) {
		w = Windows{windowList{first, w}}
	}
	return w
}

// All returns the windows, sorted by name.
func (w Windows) All() (all []Policy) {
	for l, ok := w.list.(windowList); ok; l, ok = l.rest.list.(windowList) {
		all = append(all, l.first)
	}
	return all
}

// HasWindows reports whether the policy has windows in addition to its own limit.
func (p *Policy) HasWindows() bool { return p.Windows.list != nil }

// WindowPolicies returns the derived policies in which the state machine counts the windows of p. Each
// has all plans and patterns of p, so that a key has the same plan or pattern in every window.
func (p *Policy) WindowPolicies() []Policy {
	all := p.Windows.All()
	for i := range all {
		w := &all[i]
		w.Name, w.WindowOf = p.Name+WindowSeparator+w.Name, p.Name
		w.MaxKeys, w.OnMaxKeys, w.NeverLeases, w.RegionMinimum = p.MaxKeys, p.OnMaxKeys, true, p.RegionMinimum
		w.Shadow = w.Shadow || p.Shadow
		w.Plans, w.Patterns = completeSizes(w.Plans, p.Plans), completeSizes(w.Patterns, p.Patterns)
	}
	return all
}

// completeSizes returns the sizes of a window with an entry for each name that its policy has.
func completeSizes(ofWindow, ofPolicy Sizes) Sizes {
	by := sizesByName(ofWindow)
	for name, s := range ofPolicy.All() {
		if _, ok := by[name]; !ok {
			by[name] = Size{Unlimited: s.Unlimited}
		}
	}
	return SizesOf(by)
}

// acceptsWindows reports whether the keys windows and blockFor apply to p. Both need the log to decide
// every request, which contradicts the purpose of the blocks twoTier and federated.
func (p *Policy) acceptsWindows() bool { return p.Kind == Plain || p.Kind == Meter }

const onlyPlainOrMeter = "applies only to a token budget, or to a policy with a strategy and no block"

var windowName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9_-]{0,31}$`)

// checkWindowList returns an error if p may not have its windows.
func (p *Policy) checkWindowList() error {
	windows := p.Windows.All()
	switch {
	case len(windows) == 0:
		return nil
	case !p.acceptsWindows():
		return errors.New("windows " + onlyPlainOrMeter)
	case len(windows) > MaxWindows:
		return fmt.Errorf("%d windows, at most %d are allowed", len(windows), MaxWindows)
	}
	var errs []error
	for i, derived := range p.WindowPolicies() {
		w := &windows[i]
		err := p.checkWindow(w)
		switch {
		case err != nil:
		case i > 0 && w.Name == windows[i-1].Name:
			err = errors.New("the name appears twice")
		default:
			err = errors.Join(derived.Validate(), checkWindowSizes(w.Plans, p.Plans), checkWindowSizes(w.Patterns, p.Patterns))
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("window %.40q: %w", w.Name, err))
		}
	}
	return errors.Join(errs...)
}

// checkWindow returns an error if w, which may be a valid policy, cannot be a window of p.
func (p *Policy) checkWindow(w *Policy) error {
	switch {
	case !windowName.MatchString(w.Name) || isReservedKey(w.Name):
		return errors.New("the name of a window has 1 to 32 letters, digits, - and _, and begins with a letter or a digit")
	case len(p.Name)+len(WindowSeparator)+len(w.Name) > MaxNameLen:
		return fmt.Errorf("the names of a policy and its window may have %d bytes together", MaxNameLen-len(WindowSeparator))
	case p.Kind == Meter && w.Meter != TokenBudget:
		return errors.New("a window of a token budget must be a tokenBudget")
	case p.Kind != w.Kind:
		return errors.New("a window of a policy with a strategy has a strategy and no block")
	case w.Strategy == LeakyBucket:
		return errors.New("a window cannot delay requests: make leakyBucket the policy's own strategy")
	case w.RegionMinimum != 0:
		return errors.New("regionMinimum belongs to the policy, and applies to all of its windows")
	case w.MaxKeys != 0 || w.OnMaxKeys != Sketch || w.NoDenialCache || w.NeverLeases || w.BlockFor != 0 ||
		w.HasWindows() || w.WindowOf != "":
		return errors.New("maxKeys, onMaxKeys, cacheDenials, leasing, blockFor and windows belong to the policy, not a window")
	}
	return nil
}

// checkWindowSizes returns an error unless each size of a window changes the window, and belongs to a
// plan or pattern of the policy that is not unlimited.
func checkWindowSizes(ofWindow, ofPolicy Sizes) error {
	by := sizesByName(ofPolicy)
	for name, s := range ofWindow.All() {
		if own, ok := by[name]; !ok || own.Unlimited || s == (Size{}) {
			return fmt.Errorf("the size for %.40q must set a value, for a plan or pattern of the policy that is not unlimited", name)
		}
	}
	return nil
}

// readWindows reads the key windows of the policy p, without the sizes of its plans and patterns.
func (m section) readWindows(p *Policy) (windows []Policy) {
	all, ok := m.optionalMap("windows", "a map from names to limits, such as {second: {strategy: gcra, limit: 10, period: 1s}}")
	switch n := len(all.node.fields); {
	case !ok:
		return nil
	case !p.acceptsWindows():
		m.reject(all.line, all.at, onlyPlainOrMeter)
		return nil
	case p.Kind == Plain && m.node.find("strategy") == nil:
		m.reject(all.line, all.at, "lists the limits in addition to the policy's own: move one of them up, beside windows")
	case n > MaxWindows:
		m.reject(all.line, all.at, "got %d windows: at most %d are allowed", n, MaxWindows)
		return nil
	}
	for i := range all.node.fields {
		e := &all.node.fields[i]
		s, w := newSection(m.fileParser, &e.node, all.at.to(e.key), e.line), Policy{Name: e.key}
		if s.isMap("expected an object: a map with strategy and its parameters") {
			if what, ok := s.readLimit(&w); ok {
				if what != "" {
					what = "this window"
				}
				s.readShadow(&w)
				s.reportUnread(what, slices.Concat(policyKeys, blocks))
				if err := p.checkWindow(&w); err != nil {
					s.reject(s.line, s.at, "%v", err)
				}
			}
		}
		windows = append(windows, w)
	}
	return windows
}

// windows writes the key windows.
func (w *writer) windows(p *Policy) {
	w.block = "windows"
	for _, window := range p.Windows.All() {
		window.MaxKeys = DefaultMaxKeys
		var limit writer
		limit.limit(&window)
		var pairs []string
		for _, s := range limit.list {
			if !s.isDefault {
				pairs = append(pairs, s.key+": "+s.value)
			}
		}
		if window.Kind == Meter {
			pairs = []string{string(window.Meter) + ": " + formatMap(pairs)}
		}
		if window.Shadow {
			pairs = append(pairs, "shadow: true")
		}
		w.word(window.Name, formatMap(pairs), "")
	}
}

// formatMap returns a map in braces with the given "key: value" pairs.
func formatMap(pairs []string) string { return "{" + strings.Join(pairs, ", ") + "}" }
