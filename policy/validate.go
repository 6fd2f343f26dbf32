package policy

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Validate returns an error that lists everything that is invalid in p. Fields that do not apply to the
// policy must be zero, and an anchor must lie in [0, Period). A valid policy therefore stays equal when it
// is formatted and parsed again.
func (p Policy) Validate() error {
	var errs []error
	for _, r := range p.check() {
		errs = append(errs, r)
	}
	return errors.Join(errs...)
}

// A refusal says why a policy is invalid.
type refusal struct {
	// key is the key of a policy file that is at fault. It is empty if the problem names its own subject.
	key, problem string
}

func (r refusal) Error() string {
	if r.key == "" {
		return r.problem
	}
	return r.key + ": " + r.problem
}

// A checker collects the refusals of one policy.
type checker []refusal

func (c *checker) refuse(key, format string, args ...any) {
	*c = append(*c, refusal{key, fmt.Sprintf(format, args...)})
}

// refuseIf records a problem if isInvalid is true.
func (c *checker) refuseIf(isInvalid bool, key, problem string) {
	if isInvalid {
		c.refuse(key, "%s", problem)
	}
}

// refuseFor records err, unless it is nil.
func (c *checker) refuseFor(key string, err error) {
	if err != nil {
		c.refuse(key, "%v", err)
	}
}

// check implements Validate. The parser of native files calls it too, so that each rule that relates several
// keys is written once.
func (p *Policy) check() (c checker) {
	c.refuseFor("", checkName(p.Name))
	switch {
	case !p.Kind.Known():
		c.refuse("", "unknown kind %d", p.Kind)
		return c
	case p.Kind == Domain:
		c.refuseFor("", p.checkDomain())
		return c
	}
	if len(p.Description) > MaxDescriptionLen || !utf8.ValidString(p.Description) {
		c.refuse("description", "must have at most %d bytes of UTF-8", MaxDescriptionLen)
	}
	p.checkLimit(&c)
	p.checkKind(&c)
	p.checkBalance(&c)
	p.checkThen(&c)
	p.checkCounter(&c)
	p.checkJournal(&c)
	p.checkLeasing(&c)
	p.checkPlansFrom(&c)
	c.refuseFor(plansKey.name, plansKey.check(p))
	c.refuseFor(patternsKey.name, cmp.Or(patternsKey.check(p), checkNetworks(p.Patterns)))
	p.checkWindows(&c)
	p.checkFallback(&c)
	c.refuseIf(p.ApplicationRefunds && p.Strategy == "", "applicationRefunds", "needs a limit and a period: remove it")
	c.refuseFor("throttlekit", p.ThrottleKit.validate())
	p.checkBlockFor(&c)
	if p.MaxKeys < 0 || p.MaxKeys > MaxMaxKeys {
		c.refuse("maxKeys", "%d is outside [0, %d]", p.MaxKeys, MaxMaxKeys)
	}
	p.checkOverflow(&c)
	return c
}

// checkBlockFor checks the length of the policy's blocks, and that a request can begin one.
func (p *Policy) checkBlockFor(c *checker) {
	switch {
	case p.BlockFor < 0 || p.BlockFor > escrow.MaxPeriod:
		c.refuse("blockFor", "%d ms is outside [0, %d]", p.BlockFor, escrow.MaxPeriod)
	case p.BlockFor > 0 && p.Strategy == LeakyBucket:
		c.refuse("blockFor", "does not apply to a leakyBucket, whose requests wait instead of exceeding the limit: "+
			"remove it, or choose another strategy")
	}
}

// checkLimit checks the strategy and its parameters.
func (p *Policy) checkLimit(c *checker) {
	hasRate, hasCredits := p.Rate != strategy.Params{}, p.Limit != 0 || p.Cadence != escrow.Cadence{}
	switch {
	case p.Strategy == "" && p.Kind == Concurrency:
		c.refuseIf(hasRate || hasCredits, "strategy", "is missing, although the policy has a limit or a period")
	case !p.Strategy.Known():
		c.refuse("strategy", "%.40q is none of %s", string(p.Strategy), strings.Join(strategies, ", "))
	case p.HasFixedWindows() && hasRate, !p.HasFixedWindows() && (hasCredits || p.Rate.Name != p.Strategy):
		c.refuse("strategy", "the policy must have the parameters of %s, and no others", p.Strategy)
	case p.HasFixedWindows():
		if p.Limit < 0 || p.Limit > escrow.MaxCredits {
			c.refuse("limit", "%d is outside [0, %d]", p.Limit, escrow.MaxCredits)
		}
		c.refuseFor("period", checkCadence(p.Cadence))
	default:
		c.refuseFor("", checkRate(p.Rate))
	}
}

// checkRate returns an error if the parameters of a strategy without fixed windows are invalid, or if usage
// under them would last longer than the longest window.
func checkRate(r strategy.Params) error {
	if err := r.Validate(); err != nil {
		return err
	}
	longest := float64(escrow.MaxPeriod)
	switch {
	case r.Period > longest:
		return fmt.Errorf("the period is longer than %s, the longest window: shorten it", formatDuration(escrow.MaxPeriod))
	case r.HasBurst() && r.Burst > r.Limit && r.Burst/r.Limit*r.Period > longest:
		return fmt.Errorf("a burst of %s would take longer to refill than %s, the longest window: lower the burst, or raise the rate",
			formatNumber(r.Burst), formatDuration(escrow.MaxPeriod))
	}
	return nil
}

// checkCadence returns an error if c is out of range, or has a field that its kind does not use.
func checkCadence(c escrow.Cadence) error {
	errs := []error{c.Validate()}
	if c.Kind == escrow.Fixed && c.Period > 0 && (c.Anchor < 0 || c.Anchor >= c.Period) {
		errs = append(errs, fmt.Errorf("anchor %d ms is outside [0, %d): add or subtract whole periods", c.Anchor, c.Period))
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

// checkKind reports the fields that the policy's kind does not allow.
func (p *Policy) checkKind(c *checker) {
	c.refuseIf(len(p.Rules) > 0, "", "only a domain has rules")
	if p.Kind != Concurrency {
		c.refuseIf(p.Concurrency != concurrency.Config{}, "concurrency", "needs a policy of the kind concurrency")
	}
	switch p.Kind {
	case Limit:
		return
	case FairShare:
		c.refuseIf(p.HasFixedWindows() && p.Limit == 0, "limit",
			"is 0, which leaves a fair share nothing to divide: write `limit: 1` or more")
		c.refuseIf(p.Cadence.Kind != escrow.Fixed || p.Cadence.Anchor != 0, "fairShare",
			"needs the strategy fixedWindow with a duration as its period, such as 1d, and without an anchor")
	case Concurrency:
		c.refuseFor("concurrency", p.Concurrency.Validate())
		c.refuseIf(p.Strategy == LeakyBucket, "concurrency",
			"cannot accompany a leakyBucket, because a slot cannot be delayed: use the strategy gcra")
	}
	problem := fmt.Sprintf("does not apply to a policy with %v: remove it", p.Kind)
	c.refuseIf(p.Counter != "", "counter", problem)
	c.refuseIf(p.HasWindows(), "windows", problem)
	c.refuseIf(p.BlockFor != 0, "blockFor", problem)
	c.refuseIf(p.FleetLeases, "fleetLeases", problem)
	c.refuseIf(p.Leasing.ByNodes || p.Leasing.Never && p.Kind == Concurrency, "leasing", problem)
	if p.Kind == Concurrency {
		c.refuseIf(p.Overdraft, "overdraft", problem)
		c.refuseIf(p.NoDenialCache, "cacheDenials", problem)
		c.refuseIf(p.NeverFailsOpen, "failOpen", problem)
	}
}

// checkCounter reports a Counter that is invalid, or that the policy's windows do not allow.
func (p *Policy) checkCounter(c *checker) {
	const key = "counter"
	switch {
	case p.Counter == "":
	case p.Counter == p.Name:
		c.refuse(key, "must be empty if it is the policy's own name")
	case len(p.Counter) > MaxNameLen || !utf8.ValidString(p.Counter):
		c.refuse(key, "must have at most %d bytes of UTF-8", MaxNameLen)
	case !p.HasFixedWindows():
		c.refuse(key, "needs the strategy fixedWindow: remove it, or change the strategy")
	case p.Cadence.BillingPeriods:
		c.refuse(key, "excludes billingPeriods, because the policies that share a count could give one key different periods: "+
			"remove one of the two")
	}
}

// checkName returns an error if name is not a valid policy name.
func checkName(name string) error {
	switch {
	case name == "" || len(name) > MaxNameLen:
		return fmt.Errorf("a name must have 1 to %d bytes, this one has %d", MaxNameLen, len(name))
	case !utf8.ValidString(name):
		return fmt.Errorf("name %q is not valid UTF-8", name)
	case strings.HasSuffix(name, FallbackSuffix):
		return fmt.Errorf("name %q ends in %s, which is reserved for the fallbacks of policies", name, FallbackSuffix)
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
