package frontends

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A policySpec describes a policy independently of the format of the policy file.
type policySpec struct {
	name string
	// limits has the policy's own limit, followed by its further windows.
	limits   []*limitSpec
	blockFor time.Duration
	shadow   bool
	// local is true if the policy belongs to the region instead of the root.
	local        bool
	neverLeased  bool
	cacheDenials bool
	fleetLeases  bool
	journal      bool
	// onMaxKeys is "" unless the policy has room for only one key.
	onMaxKeys string
	// overdraft gives an overdraft to a policy of any kind. One of the kind tokenBudget has it in any case.
	overdraft bool
	// then is nil, or the balance that pays for what the policy's own limit does not cover.
	then *policySpec
	// plansFrom is nil, or another policy that stores the plans. That policy has this one among its dependents.
	plansFrom  *policySpec
	dependents []*policySpec
	// fallback is nil, or the local policy by which the reference decides while the root is cut off. That policy has isFallback set.
	fallback   *policySpec
	isFallback bool
}

// A limitSpec describes a policy's own limit, or one of its further windows.
type limitSpec struct {
	// window is the name of a further window, and is empty for the policy's own limit.
	window string
	kind   limitKind
	// limit is the number of units in each period. A calendar quota has no period.
	limit  int64
	period time.Duration
	burst  int64 // only for gcra and tokenBucket
	// trial is true if only this further window is in shadow mode.
	trial bool
	// billingPeriods is true if a monthly quota follows the periods in the records of keys.
	billingPeriods bool
	// planLimit is the limit under proPlan, and patternLimit is that of the keys that begin with vipPrefix.
	// 0 keeps the value of limit.
	planLimit, patternLimit int64
}

// A limitKind says how a limit counts.
type limitKind string

const (
	fixedWindow       limitKind = "fixedWindow"
	anchoredQuota     limitKind = "anchored quota"
	dailyQuota        limitKind = "daily quota"
	monthlyQuota      limitKind = "monthly quota"
	lifetimeAllowance limitKind = "lifetime allowance"
	prepaidBalance    limitKind = "prepaid balance"
	tokenBudget       limitKind = "tokenBudget"
	gcra              limitKind = "gcra"
	tokenBucket       limitKind = "tokenBucket"
	slidingWindow     limitKind = "slidingWindow"
	slidingWindowLog  limitKind = "slidingWindowLog"
	leakyBucket       limitKind = "leakyBucket"
)

// allKinds ends with the two kinds that cannot be a further window.
var allKinds = []limitKind{
	fixedWindow, anchoredQuota, dailyQuota, monthlyQuota, tokenBudget,
	gcra, tokenBucket, slidingWindow, slidingWindowLog, leakyBucket, lifetimeAllowance,
}

// homeKinds has the kinds whose keys can have a home.
var homeKinds = allKinds[:len(allKinds)-2]

// Every policy but a balance has the plan proPlan and a pattern for vipPrefix. The policies that are never leased
// also have unlimitedPlan.
const (
	proPlan       = "pro"
	unlimitedPlan = "unlimited"
	vipPrefix     = "vip"
)

const (
	// quotaAnchor is a Unix time in ms at which a window of an anchored quota starts.
	quotaAnchor = 5000
	// calendarOffset is the time zone of calendar quotas, east of UTC. Virtual time starts at midnight UTC
	// on 1 January, so a day and a month end one minute into each test.
	calendarOffset = -time.Minute
	// slidingBuckets is the number of buckets of a sliding window.
	slidingBuckets = 4
)

func (p *policySpec) hasOverdraft() bool { return p.overdraft || p.limits[0].kind == tokenBudget }
func (p *policySpec) isLeaky() bool      { return p.limits[0].kind == leakyBucket }

func (p *policySpec) isBalance() bool { return p.limits[0].kind == prepaidBalance }
func (p *policySpec) neverResets() bool {
	return p.isBalance() || p.limits[0].kind == lifetimeAllowance
}

func (p *policySpec) hasOnlyFixedWindows() bool {
	return !slices.ContainsFunc(p.limits, func(l *limitSpec) bool { return !l.hasFixedWindows() })
}

func (p *policySpec) refillsAtRate() bool {
	return p.isLeaky() || slices.ContainsFunc(p.limits, func(l *limitSpec) bool { return l.kind == gcra || l.kind == tokenBucket })
}

func (p *policySpec) hasTrialWindow() bool {
	return slices.ContainsFunc(p.limits, func(l *limitSpec) bool { return l.trial })
}

// plans returns the names of the policy's plans.
func (p *policySpec) plans() []string {
	if p.isBalance() {
		return nil
	}
	if p.neverLeased {
		return []string{proPlan, unlimitedPlan}
	}
	return []string{proPlan}
}

// takePlansFrom makes p a dependent policy. It must then have the plans of source.
func (p *policySpec) takePlansFrom(source *policySpec) {
	p.plansFrom, p.neverLeased, source.dependents = source, source.neverLeased, append(source.dependents, p)
}

// planSource returns the policy that stores the plans of p.
func (p *policySpec) planSource() *policySpec { return cmp.Or(p.plansFrom, p) }

// windowAt returns the end of the fixed window that contains now. Both are in Unix ms. ok is false if the
// limit has no fixed windows.
func (l *limitSpec) windowAt(now int64) (end int64, ok bool) {
	period, zone := l.period.Milliseconds(), time.FixedZone("", int(calendarOffset.Seconds()))
	year, month, day := time.UnixMilli(now).In(zone).Date()
	switch l.kind {
	case fixedWindow, tokenBudget:
		return now - now%period + period, true
	case lifetimeAllowance, prepaidBalance:
		return forever, true
	case anchoredQuota:
		return now - (now-quotaAnchor)%period + period, true
	case dailyQuota:
		return time.Date(year, month, day+1, 0, 0, 0, 0, zone).UnixMilli(), true
	case monthlyQuota:
		return time.Date(year, month+1, 1, 0, 0, 0, 0, zone).UnixMilli(), true
	}
	return 0, false
}

func (l *limitSpec) hasFixedWindows() bool {
	_, ok := l.windowAt(0)
	return ok
}

// params returns the parameters of a limit without fixed windows.
func (l *limitSpec) params() strategy.Params {
	limit, ms := float64(l.limit), float64(l.period.Milliseconds())
	switch l.kind {
	case gcra:
		return strategy.Params{Name: strategy.GCRA, Limit: limit, Period: ms, Burst: float64(l.burst)}
	case tokenBucket:
		return strategy.Params{Name: strategy.TokenBucket, Limit: limit, Period: ms, Burst: float64(l.burst)}
	case leakyBucket: // The last unit that an empty queue accepts waits for all others.
		return strategy.Params{Name: strategy.Leaky, Limit: limit, Period: ms, MaxDelay: ms - ms/limit}
	case slidingWindowLog:
		return strategy.Params{Name: strategy.SlidingWindowLog, Limit: limit, Period: ms}
	}
	return strategy.Params{Name: strategy.SlidingWindow, Limit: limit, Period: ms, Buckets: slidingBuckets}
}

// drawPolicies returns a policy of each given kind for the root, and one policy for the region.
//
// All limits are too small to be leased, so that every count is exact at once. Only a policy that is never
// leased gets unlimited keys, for the same reason. Package acceptance covers leases.
func drawPolicies(rnd *rand.Rand, kinds []limitKind) []*policySpec {
	var all []*policySpec
	for i, kind := range kinds {
		p := drawPolicy(rnd, fmt.Sprint("p", i), kind)
		if kind != leakyBucket && kind != lifetimeAllowance && oneIn(rnd, 3) {
			p.blockFor = pick(rnd, 3*time.Second, 20*time.Second)
		}
		all = append(all, p)
	}
	local := drawPolicy(rnd, "local", pick(rnd, fixedWindow, tokenBudget, gcra))
	local.local = true
	return append(all, local)
}

// drawHomePolicy returns a policy whose limits are large enough for a key to get a home, but still too small to be leased.
func drawHomePolicy(rnd *rand.Rand, name string, kind limitKind) *policySpec {
	p := drawPolicy(rnd, name, kind)
	p.neverLeased, p.blockFor = false, pick(rnd, 0, 0, 0, 0, 3*time.Second, 20*time.Second)
	for _, l := range p.limits {
		l.limit, l.planLimit, l.patternLimit = pick[int64](rnd, 25, 32, 40, 50), pick[int64](rnd, 0, 20, 50), pick[int64](rnd, 0, 20, 50)
		l.burst = l.limit + pick[int64](rnd, 0, 0, -1, 3)
	}
	return p
}

func drawPolicy(rnd *rand.Rand, name string, kind limitKind) *policySpec {
	p := &policySpec{
		name: name, limits: []*limitSpec{drawLimit(rnd, kind)},
		shadow: oneIn(rnd, 4), neverLeased: oneIn(rnd, 2), cacheDenials: oneIn(rnd, 2), overdraft: oneIn(rnd, 5),
	}
	for i := range pick(rnd, 0, 0, 0, 1, 1, 2) {
		w := drawLimit(rnd, pick(rnd, allKinds[:len(allKinds)-2]...))
		w.window, w.trial = fmt.Sprint("w", i+1), !p.shadow && oneIn(rnd, 3)
		p.limits = append(p.limits, w)
	}
	return p
}

// leakyPeriod is the period of all leaky buckets. It is short, so that a drawn bucket is often
// empty, and can take a request from any front end; see mayWait.
const leakyPeriod = 2 * time.Second

func drawLimit(rnd *rand.Rand, kind limitKind) *limitSpec {
	l := &limitSpec{
		kind: kind, limit: pick[int64](rnd, 4, 5, 8, 10), period: pick(rnd, 10*time.Second, 40*time.Second, 200*time.Second),
		planLimit: pick[int64](rnd, 0, 2, 16, 20, 20), patternLimit: pick[int64](rnd, 0, 2, 16),
	}
	l.burst = l.limit + pick[int64](rnd, 0, 0, -2, 3)
	if kind == leakyBucket {
		l.period = leakyPeriod
	}
	return l
}

func pick[T any](rnd *rand.Rand, choices ...T) T { return choices[rnd.IntN(len(choices))] }

func oneIn(rnd *rand.Rand, n int) bool { return rnd.IntN(n) == 0 }

const (
	// probePolicy denies nothing. The test uses it to find out whether a client is connected.
	probePolicy = "probe"
	// clockPolicy has one key for each region; see world.alignHomeTimes.
	clockPolicy = "clock"
	envoyDomain = "shop"
)

// A ruleMode says how an Envoy rule treats the cost of its descriptor.
type ruleMode string

const (
	prepaidRule     ruleMode = "prepaid"
	alternativeRule ruleMode = "alternative"
	reportedRule    ruleMode = "reported"
)

// ruleName returns the key of the descriptor that selects a policy, a plan and a mode.
func ruleName(policy, plan string, mode ruleMode) string {
	return policy + "." + plan + "." + string(mode)
}

// policyFile returns the policy file of the region if local is true, and otherwise that of the root. No other
// function of this package knows the format of the file.
func policyFile(policies []*policySpec, local bool) string {
	describeLimit := func(l *limitSpec) string {
		ms, zone := l.period.Milliseconds(), fmt.Sprintf("'-00:%02.0f'", -calendarOffset.Minutes())
		switch l.kind {
		case tokenBudget:
			return fmt.Sprintf("limit: %d, period: %dms", l.limit, ms)
		case anchoredQuota:
			return fmt.Sprintf("limit: %d, period: %dms, anchor: %d", l.limit, ms, quotaAnchor)
		case lifetimeAllowance, prepaidBalance:
			return fmt.Sprintf("limit: %d, period: never", l.limit)
		case dailyQuota:
			return fmt.Sprintf("limit: %d, period: day, timezone: %s", l.limit, zone)
		case monthlyQuota:
			return fmt.Sprintf("limit: %d, period: month, timezone: %s, billingPeriods: %t", l.limit, zone, l.billingPeriods)
		case slidingWindow:
			return fmt.Sprintf("strategy: slidingWindow, limit: %d, period: %dms, buckets: %d", l.limit, ms, slidingBuckets)
		case gcra, tokenBucket:
			return fmt.Sprintf("strategy: %s, limit: %d, period: %dms, burst: %d", l.kind, l.limit, ms, l.burst)
		case leakyBucket:
			return fmt.Sprintf("strategy: leakyBucket, limit: %d, period: %dms, maxDelay: %vms", l.limit, ms, l.params().MaxDelay)
		}
		return fmt.Sprintf("strategy: %s, limit: %d, period: %dms", l.kind, l.limit, ms)
	}
	describeSize := func(p *policySpec, limitOf func(*limitSpec) int64) string {
		var keys, windows []string
		for _, l := range p.limits {
			switch n := limitOf(l); {
			case n == 0:
			case l.window == "":
				keys = append(keys, fmt.Sprint("limit: ", n))
			default:
				windows = append(windows, fmt.Sprintf("%s: {limit: %d}", l.window, n))
			}
		}
		if len(windows) > 0 {
			keys = append(keys, "windows: {"+strings.Join(windows, ", ")+"}")
		}
		if p.fallback != nil && limitOf(p.fallback.limits[0]) != 0 {
			keys = append(keys, fmt.Sprintf("fallback: {limit: %d}", limitOf(p.fallback.limits[0])))
		}
		return "{" + strings.Join(keys, ", ") + "}"
	}

	var text, rules strings.Builder
	text.WriteString("version: 2\npolicies:\n")
	for _, p := range policies {
		if p.local != local {
			continue
		}
		plans := proPlan + ": " + describeSize(p, func(l *limitSpec) int64 { return l.planLimit })
		keys := []string{describeLimit(p.limits[0]), fmt.Sprint("shadow: ", p.shadow), fmt.Sprint("cacheDenials: ", p.cacheDenials)}
		keys = append(keys, "applicationRefunds: true") // The callers of an edge are applications.
		if p.hasOverdraft() {
			keys = append(keys, "overdraft: true")
		}
		if p.neverLeased {
			keys, plans = append(keys, "leasing: never"), plans+", "+unlimitedPlan+": {unlimited: true}"
		}
		if p.fleetLeases {
			keys = append(keys, "fleetLeases: true")
		}
		if p.journal {
			keys = append(keys, "journal: true")
		}
		if p.onMaxKeys != "" {
			keys = append(keys, "maxKeys: 1, onMaxKeys: "+p.onMaxKeys)
		}
		if p.blockFor > 0 {
			keys = append(keys, fmt.Sprintf("blockFor: %dms", p.blockFor.Milliseconds()))
		}
		if f := p.fallback; f != nil && f.blockFor > 0 {
			keys = append(keys, fmt.Sprintf("fallback: {%s, blockFor: %dms}", describeLimit(f.limits[0]), f.blockFor.Milliseconds()))
		} else if f != nil {
			keys = append(keys, "fallback: {"+describeLimit(f.limits[0])+"}")
		}
		pattern := describeSize(p, func(l *limitSpec) int64 { return l.patternLimit })
		if !p.isBalance() {
			keys = append(keys, "plansFrom: "+p.planSource().name)
			keys = append(keys, fmt.Sprintf("\n    plans: {%s}, patterns: {%q: %s}", plans, vipPrefix+"*", pattern))
		}
		if p.then != nil {
			keys = append(keys, "then: "+p.then.name)
		}
		var windows []string
		for _, w := range p.limits[1:] {
			windows = append(windows, fmt.Sprintf("%s: {%s, shadow: %t}", w.window, describeLimit(w), w.trial))
		}
		if len(windows) > 0 {
			keys = append(keys, "\n    windows: {"+strings.Join(windows, ", ")+"}")
		}
		fmt.Fprintf(&text, "  %s: {%s}\n", p.name, strings.Join(keys, ", "))

		for _, plan := range append(p.plans(), "") {
			target := "policy: " + p.name
			if plan != "" {
				target += ", plan: " + plan
			}
			fmt.Fprintf(&rules, "      %s: {%s, prepaid: true}\n", ruleName(p.name, plan, prepaidRule), target)
			if p.then == nil {
				fmt.Fprintf(&rules, "      %s: {%s, prepaid: true, quotaMode: true}\n", ruleName(p.name, plan, alternativeRule), target)
			}
			fmt.Fprintf(&rules, "      %s: {%s, postpaid: true, refunds: true}\n", ruleName(p.name, plan, reportedRule), target)
		}
	}
	if !local {
		fmt.Fprintf(&text, "  %s: {strategy: fixedWindow, limit: 1000000, period: 1s, leasing: never}\n", probePolicy)
		fmt.Fprintf(&text, "  %s: {strategy: fixedWindow, limit: 100, period: 1s}\n", clockPolicy)
		fmt.Fprintf(&text, "domains:\n  %s:\n%s", envoyDomain, rules.String())
		fmt.Fprintf(&text, "      %s: {policy: %s, prepaid: true}\n", ruleName(probePolicy, "", prepaidRule), probePolicy)
	}
	return text.String()
}
