package policy

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
)

// FallbackName is the key of a fallback in a policy file. Headers name the fallback like a window, as in api@fallback, so no
// window may have this name.
const FallbackName = "fallback"

// FallbackSuffix ends the name of each result of Policy.FallbackPolicy, and of no other policy.
const FallbackSuffix = WindowSeparator + FallbackName

// FallbackPolicy returns the derived policy under which a region that is cut off counts the requests that neither a home nor an
// escrow can pay for. It has all plans and patterns of p. ok is false if p has no fallback.
func (p *Policy) FallbackPolicy() (derived Policy, ok bool) {
	if p.Fallback == nil {
		return derived, false
	}
	derived = *p.Fallback
	derived.Name, derived.FallbackOf, derived.Kind = p.Name+FallbackSuffix, p.Name, p.Kind
	derived.MaxKeys, derived.OnMaxKeys, derived.Leasing.Never = p.MaxKeys, p.OnMaxKeys, true
	derived.Overdraft, derived.Shadow = p.Overdraft, p.Shadow
	derived.Journal = p.IsJournaled() && derived.HasFixedWindows()
	derived.Plans = completeSizes(derived.Plans, p.Plans, p.sizeInFallback)
	derived.Patterns = completeSizes(derived.Patterns, p.Patterns, p.sizeInFallback)
	return derived, true
}

// sizeInFallback returns the size in the fallback of a plan or a pattern that has the size s, and does not mention the fallback.
// A limit of 0 keeps its keys out during a cut too, except under Then, where such a key may have a balance.
func (p *Policy) sizeInFallback(s Size) Size {
	return Size{Unlimited: s.Unlimited, Weight: s.Weight, ZeroLimit: s.ZeroLimit && p.Then == ""}
}

// checkFallback reports a fallback that is invalid, or that the policy cannot have.
func (p *Policy) checkFallback(c *checker) {
	derived, ok := p.FallbackPolicy()
	if !ok {
		return
	}
	err := p.checkFallbackBlock(p.Fallback)
	if err == nil {
		derived.Name = FallbackName // The suffix is reserved.
		err = errors.Join(
			derived.Validate(), checkWindowSizes(p.Fallback.Plans, p.Plans), checkWindowSizes(p.Fallback.Patterns, p.Patterns),
		)
	}
	c.refuseFor(FallbackName, err)
}

// checkFallbackBlock returns an error if f, which may be a valid limit, cannot be the fallback of p.
func (p *Policy) checkFallbackBlock(f *Policy) error {
	bare := Policy{
		Strategy: f.Strategy, Limit: f.Limit, Cadence: f.Cadence, Rate: f.Rate, BlockFor: f.BlockFor, Plans: f.Plans, Patterns: f.Patterns,
	}
	switch {
	case p.Kind == Concurrency:
		return errors.New("does not apply to a concurrency limit, because a region cannot know who holds its slots: remove it")
	case p.Counter != "":
		return errors.New("excludes counter, because each policy that shares the count would get a fallback of its own: " +
			"remove one of the two")
	case len(p.Name)+len(FallbackSuffix) > MaxNameLen:
		return fmt.Errorf("needs a policy whose name has at most %d bytes", MaxNameLen-len(FallbackSuffix))
	case f.NeverResets():
		return errors.New("cannot have `period: never`, because every cut would use it up further: give it a period, such as 1h")
	case f.Cadence.BillingPeriods:
		return errors.New("cannot have billingPeriods, because a region that is cut off does not know them: remove that key")
	case !f.Equal(bare):
		return errors.New("has only a limit and blockFor: all other settings belong to the policy")
	}
	return nil
}

// readFallback reads the key fallback into p, without the sizes of its plans and patterns.
func (m section) readFallback(p *Policy) {
	block, ok := m.optionalMap(FallbackName, "the limit of a region that is cut off, such as {limit: 30, period: 1m}")
	if !ok {
		return
	}
	p.Fallback = &Policy{}
	p.Fallback.BlockFor = block.millis("blockFor", 1, escrow.MaxPeriod, 0)
	block.readFurtherLimit(p, p.Fallback, "blockFor", "its fallback: move it up, beside fallback")
}

// readFallbackSize reads the size that the named plan or pattern of p gives to the fallback of p.
func (m section) readFallbackSize(k sizesKey, p *Policy, name string) {
	switch derived, hasFallback := p.FallbackPolicy(); {
	case !hasFallback:
		m.reject(m.line, m.at, "the policy has no fallback")
	case (*k.of(p))[name].Unlimited:
		m.reject(m.line, m.at, "unlimited holds for the fallback too: remove one of the two")
	default:
		if size := m.readSize(&derived); size != (Size{}) {
			k.of(p.Fallback).Set(name, size)
		}
	}
}

// formatFallback returns the value of the key fallback. p must have a fallback.
func formatFallback(p *Policy) string {
	var w writer
	w.furtherLimit(p, p.Fallback)
	w.wordIf(p.Fallback.BlockFor > 0, "blockFor", formatDuration(p.Fallback.BlockFor))
	return w.flowMap()
}

// noteNoFallback explains the removal of a fallback.
const noteNoFallback = "a region that is cut off admits only what its homes and escrows cover"

// effectsOnFallback returns the notes for the change of the fallback from o to n. o is the zero Policy if n is new.
func effectsOnFallback(o, n *Policy) []string {
	before, hadFallback := o.FallbackPolicy()
	after, hasFallback := n.FallbackPolicy()
	switch {
	case before.Equal(after):
		return nil
	case hadFallback && !hasFallback:
		return []string{noteNoFallback}
	}
	own := after.mostUnitsInAnHour(Size{})
	most := own
	for _, k := range []sizesKey{plansKey, patternsKey} {
		for name, s := range k.of(&after).All() {
			if isLimited := !(*k.of(n))[name].Unlimited; isLimited {
				most = max(most, after.mostUnitsInAnHour(s))
			}
		}
	}
	forWhom := "for each key"
	if n.Kind == FairShare {
		forWhom = "for all tenants together"
	}
	note := fmt.Sprintf("in a cut of one hour, each region may admit %.0f units beyond the limit %s", own, forWhom)
	if math.IsInf(most, 1) {
		note += ", and any number under a plan or pattern whose fallback is unlimited"
	} else if most > own {
		note += fmt.Sprintf(", and %.0f under the largest plan or pattern", most)
	}
	if n.Overdraft {
		note += ", plus overdrafts"
	}
	return []string{note}
}

// noteFallbackIgnoresPlans explains that a region that is cut off has no key records.
const noteFallbackIgnoresPlans = "warning: the fallback ignores the plans that are stored for keys: " +
	"in a cut, a paying customer gets the fallback's own limit, unless each request names the plan"

// warnOfFallbackPlans returns a warning if n has a fallback and plans, and the change from o concerns either of them. o is the zero
// Policy if n is new.
func warnOfFallbackPlans(o, n *Policy) []string {
	before, _ := o.FallbackPolicy()
	after, hasFallback := n.FallbackPolicy()
	isChanged := !before.Equal(after) || !maps.Equal(o.Plans, n.Plans) || o.PlansFrom != n.PlansFrom
	if !hasFallback || len(n.Plans) == 0 || !isChanged {
		return nil
	}
	return []string{noteFallbackIgnoresPlans}
}

// mostUnitsInAnHour returns an upper bound on the units that a key of the size s is admitted within any one hour.
func (p *Policy) mostUnitsInAnHour(s Size) float64 {
	const hour = 3_600_000 // ms
	atOnce := float64(p.UnitsAtOnce(s))
	refillsAtRate := slices.Contains([]Strategy{GCRA, TokenBucket, LeakyBucket}, p.Strategy)
	switch {
	case s.ZeroLimit:
		return 0
	case s.Unlimited:
		return math.Inf(1)
	case refillsAtRate:
		rate := p.Rate.Resized(s.Limit, s.Burst)
		return math.Ceil(atOnce + rate.Limit*hour/rate.Period)
	case p.Cadence.Kind.IsCalendar(): // The hour may contain the end of a window.
		return 2 * atOnce
	}
	period := max(p.Rate.Period, float64(p.Cadence.Period))
	return (math.Ceil(hour/period) + 1) * atOnce
}
