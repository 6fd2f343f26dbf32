package policy

import (
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
)

// MaxWindows is the number of windows that a policy may have in addition to its own limit.
const MaxWindows = 7

// WindowSeparator stands between the name of a policy and the name of one of its windows, as in
// api@second. The commands policy shadow and policy enforce accept such a name, and requests do not.
const WindowSeparator = "@"

// HasWindows reports whether the policy has windows in addition to its own limit.
func (p *Policy) HasWindows() bool { return len(p.Windows) > 0 }

// WindowPolicies returns the derived policies in which the state machine counts the windows of p. Each
// has all plans and patterns of p, so that a key has the same plan or pattern in every window.
func (p *Policy) WindowPolicies() []Policy {
	all := slices.Clone(p.Windows)
	for i := range all {
		w := &all[i]
		w.Name, w.WindowOf = p.Name+WindowSeparator+w.Name, p.Name
		w.MaxKeys, w.OnMaxKeys, w.Leasing.Never = p.MaxKeys, p.Overflow(), true
		w.Overdraft, w.Shadow, w.ApplicationRefunds = p.Overdraft, w.Shadow || p.Shadow, p.ApplicationRefunds
		w.Journal = p.IsJournaled() && w.HasFixedWindows()
		if p.IsDependent() {
			w.PlansFrom = p.PlansFrom
		}
		w.Plans, w.Patterns = completeSizes(w.Plans, p.Plans, sizeInWindow), completeSizes(w.Patterns, p.Patterns, sizeInWindow)
	}
	return all
}

// sizeInWindow returns the size in a window of a plan or a pattern that has the size s, and does not mention the window.
func sizeInWindow(s Size) Size { return Size{Unlimited: s.Unlimited} }

// completeSizes returns the sizes of a window or a fallback, with an entry for each name that its policy has. inherit makes a
// missing entry from that of the policy.
func completeSizes(own, ofPolicy Sizes, inherit func(Size) Size) Sizes {
	complete := maps.Clone(own)
	for name, s := range ofPolicy { // any order: each name has its own entry
		if !own.Has(name) {
			complete.Set(name, inherit(s))
		}
	}
	return complete
}

var windowName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9_-]{0,31}$`)

// checkWindows reports the windows that are invalid.
func (p *Policy) checkWindows(c *checker) {
	if len(p.Windows) > MaxWindows {
		c.refuse("windows", "got %d windows: at most %d are allowed", len(p.Windows), MaxWindows)
		return
	}
	for i, derived := range p.WindowPolicies() {
		w := &p.Windows[i]
		err := p.checkWindow(w)
		switch {
		case err != nil:
		case i > 0 && w.Name <= p.Windows[i-1].Name:
			err = errors.New("the name appears twice, or out of order")
		default:
			err = errors.Join(derived.Validate(), checkWindowSizes(w.Plans, p.Plans), checkWindowSizes(w.Patterns, p.Patterns))
		}
		if err != nil {
			c.refuse("windows", "window %.40q: %v", w.Name, err)
		}
	}
}

// checkWindow returns an error if w, which may be a valid policy, cannot be a window of p.
func (p *Policy) checkWindow(w *Policy) error {
	bare := Policy{
		Name: w.Name, Strategy: w.Strategy, Limit: w.Limit, Cadence: w.Cadence, Rate: w.Rate, Shadow: w.Shadow,
		Plans: w.Plans, Patterns: w.Patterns,
	}
	switch {
	case !windowName.MatchString(w.Name) || isReservedKey(w.Name):
		return errors.New("the name of a window has 1 to 32 letters, digits, - and _, and begins with a letter or a digit")
	case w.Name == FallbackName:
		return errors.New("this name is reserved for the policy's fallback: rename the window")
	case len(p.Name)+len(WindowSeparator)+len(w.Name) > MaxNameLen:
		return fmt.Errorf("the names of a policy and its window may have %d bytes together", MaxNameLen-len(WindowSeparator))
	case w.Strategy == LeakyBucket:
		return errors.New("a window cannot delay requests: make leakyBucket the policy's own strategy")
	case w.NeverResets():
		return errors.New("a window must end: make `period: never` the policy's own period")
	case !w.Equal(bare):
		return errors.New("a window has only a limit and shadow: all other settings belong to the policy")
	}
	return nil
}

// checkWindowSizes returns an error unless each size of a window or a fallback changes it, and belongs to a
// plan or pattern of the policy that is not unlimited.
func checkWindowSizes(ofWindow, ofPolicy Sizes) error {
	for name, s := range ofWindow.All() {
		if own, ok := ofPolicy[name]; !ok || own.Unlimited || s == (Size{}) {
			return fmt.Errorf("the size for %.40q must set a value, for a plan or pattern of the policy that is not unlimited", name)
		}
	}
	return nil
}

// readWindows reads the key windows into p, without the sizes of its plans and patterns.
func (m section) readWindows(p *Policy) {
	all, ok := m.optionalMap("windows", "a map from names to limits, such as {second: {limit: 10, period: 1s}}")
	switch n := len(all.node.fields); {
	case !ok:
		return
	case m.find("limit") == nil && p.Kind == Limit:
		m.reject(all.line, all.at, "lists the limits in addition to the policy's own: move one of them up, beside windows")
	case n > MaxWindows:
		m.reject(all.line, all.at, "got %d windows: at most %d are allowed", n, MaxWindows)
		return
	}
	for i := range all.node.fields {
		e := &all.node.fields[i]
		p.Windows = append(p.Windows, all.child(e).readWindow(p, e.key))
	}
	slices.SortFunc(p.Windows, compareNames)
}

// readWindow reads the window of p that has the given name.
func (m section) readWindow(p *Policy, name string) Policy {
	w, problems := Policy{Name: name}, m.problems.count()
	if !m.isMap("expected a map, such as {limit: 10, period: 1s}") {
		return w
	}
	w.Shadow = m.boolean("shadow")
	m.readFurtherLimit(p, &w, "shadow", "one of its windows: move it up, beside windows")
	if m.problems.count() == problems {
		var c checker
		c.refuseFor("", p.checkWindow(&w))
		w.checkLimit(&c)
		m.reportRefusals(c)
	}
	return w
}

// readFurtherLimit reads the limitKeys of a window or the fallback of p into limit. The caller must have read ownKey, which is the
// only other key that the section may have. remedy completes the message about a key that belongs to the policy.
func (m section) readFurtherLimit(p, limit *Policy, ownKey, remedy string) {
	m.respell(windowSpelling)
	what := m.readLimit(limit)
	if zone := zoneText(p.Cadence); zone != "" && limit.followsCalendar() && m.find("timezone") == nil {
		m.reject(m.line, m.at.to("timezone"), "required, because the policy has a time zone, which only its own limit follows: "+
			"write `timezone: %s`", zone)
	}
	for _, key := range policyKeys[len(limitKeys):] {
		if e := m.find(key); e != nil && key != ownKey {
			m.reject(e.line, m.at.to(key), "belongs to the policy, and not to %s", remedy)
		}
	}
	m.reportUnread(what, append(slices.Clip(limitKeys), ownKey))
}

// furtherLimit writes the limitKeys of limit, which is a window or the fallback of p.
func (w *writer) furtherLimit(p, limit *Policy) {
	w.limit(limit)
	isInUTC := limit.followsCalendar() && zoneText(limit.Cadence) == ""
	w.wordIf(isInUTC && zoneText(p.Cadence) != "", "timezone", formatOffset(0))
}

// formatWindows returns one setting for each window of p.
func formatWindows(p *Policy) (list []setting) {
	for i := range p.Windows {
		var w writer
		window := &p.Windows[i]
		w.furtherLimit(p, window)
		w.flag("shadow", window.Shadow)
		list = append(list, setting{block: "windows", key: window.Name, value: w.flowMap()})
	}
	return list
}
