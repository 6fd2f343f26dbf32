package policy

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/strategy"
)

// Validate returns an error that lists everything that is invalid in p. Fields that the kind, the
// strategy or the cadence does not use must be zero, and an anchor must lie in [0, Period). A valid
// policy therefore stays equal when it is formatted and parsed again.
func (p Policy) Validate() error {
	errs := []error{checkName(p.Name), p.checkStrategyAndLimit(), p.checkBlocks(), p.checkSizes(), p.checkBlockFor(), p.checkWindowList()}
	if p.MaxKeys < 1 || p.MaxKeys > MaxMaxKeys {
		errs = append(errs, fmt.Errorf("maxKeys %d is outside [1, %d]", p.MaxKeys, MaxMaxKeys))
	}
	if !p.OnMaxKeys.known() {
		errs = append(errs, fmt.Errorf("onMaxKeys %d is unknown", p.OnMaxKeys))
	}
	if p.NoDenialCache && !p.acceptsCacheDenials() {
		errs = append(errs, errors.New("cacheDenials does not apply to a concurrency limit, a domain, or the modes strict and cached-deny"))
	}
	errs = append(errs, p.checkShadow())
	errs = append(errs, p.checkRegionMinimum())
	if p.NeverLeases && !p.acceptsLeasing() {
		errs = append(errs, errors.New("leasing does not apply to a concurrency limit, a domain, or the blocks federated and twoTier"))
	}
	return errors.Join(errs...)
}

// checkStrategyAndLimit returns an error if the kind does not allow the strategy, or if the limit,
// the cadence or the rate parameters are invalid.
func (p *Policy) checkStrategyAndLimit() error {
	if !p.Kind.Known() {
		return fmt.Errorf("unknown kind %d", p.Kind)
	}
	b := &kinds[p.Kind]
	errs := []error{b.checkStrategy(p)}
	if errs[0] != nil && checkKnownStrategy(p) != nil {
		return errs[0] // the remaining checks need a known strategy
	}
	switch {
	case b.checkLimit != nil:
		errs = append(errs, b.checkLimit(p))
	case p.needsLedger():
		errs = append(errs, p.checkWindows())
	case p.Limit != 0 || p.Cadence != (escrow.Cadence{}):
		errs = append(errs,
			fmt.Errorf("limit %d and cadence %v are those of a ledger or a meter, which this policy is not", p.Limit, p.Cadence.Kind))
	}
	return errors.Join(append(errs, p.checkRate())...)
}

// checkKnownStrategy returns an error if the policy's strategy is unknown.
func checkKnownStrategy(p *Policy) error {
	if !slices.Contains(strategies, string(p.Strategy)) {
		return fmt.Errorf("strategy %.40q is none of %s", string(p.Strategy), strings.Join(strategies, ", "))
	}
	return nil
}

// checkWindows returns an error if Limit or Cadence is out of range.
func (p *Policy) checkWindows() error {
	err := p.checkCadence()
	if p.Limit < 1 || p.Limit > escrow.MaxCredits {
		return errors.Join(err, fmt.Errorf("limit %d is outside [1, %d]", p.Limit, escrow.MaxCredits))
	}
	return err
}

// needsLedger reports whether the policy's kind and strategy require a ledger.
func (p *Policy) needsLedger() bool {
	rolling := p.Strategy == Quota && p.Rate != (strategy.Params{})
	return p.Kind == Federated || p.Strategy == FixedWindow || p.Strategy == Quota && !rolling
}

// checkRate validates Rate. It must hold the parameters of the policy's strategy if that strategy
// keeps a state per key, and must be zero otherwise.
func (p *Policy) checkRate() error {
	r := p.Rate
	if p.Strategy == "" || p.needsLedger() {
		if r != (strategy.Params{}) {
			return fmt.Errorf("rate has parameters of %q, which this policy does not use", r.Name)
		}
		return nil
	}
	if r.Name != p.Strategy || r.Rolling != (p.Strategy == Quota) || r.Cadence != (escrow.Cadence{}) {
		return fmt.Errorf("rate has parameters of %q, want those of strategy %q alone", r.Name, p.Strategy)
	}
	if r.Name == LeakyBucket && p.Kind != Plain {
		return errLeakyBlock
	}
	return r.Validate()
}

var errLeakyBlock = errors.New("not with strategy leakyBucket: only a plain check can return the delay for which a request must wait")

// checkCadence returns an error if the cadence is out of range or the strategy does not allow it.
func (p *Policy) checkCadence() error {
	c := p.Cadence
	errs := []error{c.Validate()}
	if p.Strategy == Quota && p.Kind != Federated && p.Kind != Meter {
		if c.Kind == escrow.Fixed && c.Period > 0 && (c.Anchor < 0 || c.Anchor >= c.Period) {
			errs = append(errs, fmt.Errorf("anchor %d ms is outside [0, %d): add or subtract whole periods", c.Anchor, c.Period))
		}
	} else if c.Kind != escrow.Fixed && p.Kind != Meter || c.Anchor != 0 {
		what := "strategy " + string(p.Strategy)
		if p.Kind == Meter || p.Kind == Federated {
			what = "a " + p.Kind.String() + " policy"
		}
		errs = append(errs, fmt.Errorf("%s has windows of one length without an anchor, not %v with anchor %d", what, c.Kind, c.Anchor))
	}
	if c.Kind != escrow.Fixed && (c.Period != 0 || c.Anchor != 0) {
		errs = append(errs, fmt.Errorf("a %v cadence has no period (%d ms) and no anchor (%d ms)", c.Kind, c.Period, c.Anchor))
	}
	if c.Kind == escrow.Fixed && c.OffsetMinutes != 0 {
		errs = append(errs, fmt.Errorf("a %v cadence has no offset (%d minutes)", c.Kind, c.OffsetMinutes))
	}
	if c.Kind != escrow.CalendarWeek && c.WeekStart != 0 {
		errs = append(errs, fmt.Errorf("a %v cadence has no first day of the week (%d)", c.Kind, c.WeekStart))
	}
	return errors.Join(errs...)
}

// checkName returns an error if name is not a valid policy name.
func checkName(name string) error {
	switch {
	case name == "" || len(name) > MaxNameLen:
		return fmt.Errorf("a name must have 1 to %d bytes, this one has %d", MaxNameLen, len(name))
	case !utf8.ValidString(name):
		return fmt.Errorf("name %q is not valid UTF-8", name)
	case isReservedKey(name):
		return fmt.Errorf("name %q is reserved in the ThrottleKit contract", name)
	}
	for _, r := range name {
		if unicode.IsControl(r) {
			return fmt.Errorf("name %q has a control character", name)
		}
	}
	return nil
}

// isReservedKey reports whether the ThrottleKit contract rejects key at every level of a file.
func isReservedKey(key string) bool {
	return key == "__proto__" || key == "constructor" || key == "prototype"
}
