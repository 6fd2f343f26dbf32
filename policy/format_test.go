package policy

import (
	"bytes"
	"encoding/json"
	"maps"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/policy/timezone"
)

// drawPolicy draws a valid policy. Every field except WindowOf, which no file sets, may be nonzero.
func drawPolicy(name *rapid.Generator[string]) *rapid.Generator[Policy] {
	return rapid.Custom(func(t *rapid.T) Policy {
		kind := rapid.SampledFrom([]Kind{Limit, Limit, Limit, FairShare, Concurrency, Domain}).Draw(t, "kind")
		if kind == Domain {
			return drawDomain(t, name)
		}
		p := Policy{
			Name:        name.Draw(t, "name"),
			Description: rapid.OneOf(rapid.Just(""), anyName, rapid.StringN(0, 100, MaxDescriptionLen)).Draw(t, "description"),
			Kind:        kind,
			Shadow:      rapid.Bool().Draw(t, "shadow"),
			MaxKeys:     rapid.OneOf(rapid.Just(0), rapid.IntRange(1, MaxMaxKeys)).Draw(t, "maxKeys"),
			OnMaxKeys:   rapid.SampledFrom([]Overflow{Sketch, Deny, Allow}).Draw(t, "onMaxKeys"),
		}
		if rapid.Bool().Draw(t, "converted") {
			p.ThrottleKit.Strategy = rapid.SampledFrom(append([]string{""}, throttleKitStrategies...)).Draw(t, "original strategy")
			p.ThrottleKit.Block = rapid.SampledFrom(append([]string{""}, throttleKitBlocks...)).Draw(t, "original block")
		}
		switch kind {
		case FairShare:
			drawFixedWindows(t, &p)
		case Concurrency:
			p.Concurrency = drawConcurrency(t)
			if rapid.Bool().Draw(t, "with a rate") {
				drawStrategy(t, &p)
			}
		default:
			drawStrategy(t, &p)
			if rapid.Bool().Draw(t, "not leasable") {
				drawUnleasedOptions(t, &p)
			}
		}
		if kind != Concurrency {
			drawChargeOptions(t, &p)
			drawFallback(t, &p)
		}
		drawSizes(t, &p)
		if p.OnMaxKeys == Allow && p.CountsAtOwner() {
			p.OnMaxKeys = Deny
		}
		p.ApplicationRefunds = p.Strategy != "" && rapid.Bool().Draw(t, "applicationRefunds")
		return p
	})
}

// drawUnleasedOptions draws the counter, the block time and the windows of a Limit. Each of them prevents leases.
func drawUnleasedOptions(t *rapid.T, p *Policy) {
	counter := rapid.OneOf(rapid.SampledFrom([]string{"", "team", "1e3", "007"}), anyName).Draw(t, "counter")
	if counter != p.Name && p.HasFixedWindows() && !p.Cadence.BillingPeriods {
		p.Counter = counter
	}
	if p.Strategy != LeakyBucket {
		p.BlockFor = rapid.SampledFrom([]escrow.Millis{0, 0, 1, 900_000, escrow.MaxPeriod}).Draw(t, "blockFor")
	}
	for _, name := range rapid.SliceOfNDistinct(rapid.SampledFrom([]string{"second", "1", "null"}), 0, 2, rapid.ID).Draw(t, "windows") {
		w := Policy{Name: name, Shadow: rapid.Bool().Draw(t, "shadow")}
		drawStrategy(t, &w)
		if p.checkWindow(&w) == nil {
			p.Windows = append(p.Windows, w)
		}
	}
	slices.SortFunc(p.Windows, compareNames)
}

// drawChargeOptions draws the remaining settings of a Limit or a FairShare, other than its plans and patterns.
func drawChargeOptions(t *rapid.T, p *Policy) {
	p.Overdraft = rapid.Bool().Draw(t, "overdraft")
	p.NoDenialCache = rapid.Bool().Draw(t, "noDenialCache")
	p.NeverFailsOpen = rapid.Bool().Draw(t, "neverFailsOpen")
	p.Leasing.Never = rapid.IntRange(0, 3).Draw(t, "neverLeases") == 3
	if p.Kind == Limit && p.GrantsLeases() {
		p.Leasing = drawLeasing(t, p.HasFixedWindows())
		p.FleetLeases = p.HasFixedWindows() && rapid.Bool().Draw(t, "fleetLeases")
	}
}

// drawFallback may draw a fallback for a Limit or a FairShare.
func drawFallback(t *rapid.T, p *Policy) {
	if !rapid.Bool().Draw(t, "fallback") {
		return
	}
	p.Fallback = &Policy{BlockFor: rapid.SampledFrom([]escrow.Millis{0, 0, 900_000}).Draw(t, "blockFor")}
	drawStrategy(t, p.Fallback)
	if p.Validate() != nil {
		p.Fallback = nil
	}
}

// drawSizes draws the plans and the patterns of a policy, of its windows and of its fallback.
func drawSizes(t *rapid.T, p *Policy) {
	size := rapid.SampledFrom([]Size{
		{}, {Unlimited: true}, {ZeroLimit: true}, {Limit: 7}, {Burst: 3}, {Limit: 70, Burst: 30}, {Weight: 2500},
	})
	for _, k := range []sizesKey{plansKey, patternsKey} {
		draw := func(of *Policy, names *rapid.Generator[string]) Sizes {
			by := rapid.MapOfN(names, size, 0, 2).Draw(t, k.name)
			maps.DeleteFunc(by, func(name string, s Size) bool {
				return k.checkName(name) != nil || !of.CountsKeys() || of.CheckSize(s) != nil || of != p && s == (Size{})
			})
			return by
		}
		*k.of(p) = draw(p, rapid.OneOf(anyName, rapid.SampledFrom([]string{"pro", "trial:*", "10.0.0.0/8", "2001:db8::/32"})))
		var limited []string
		for name, s := range k.of(p).All() {
			if !s.Unlimited {
				limited = append(limited, name)
			}
		}
		for i := 0; i < len(p.Windows) && len(limited) > 0; i++ {
			*k.of(&p.Windows[i]) = draw(&p.Windows[i], rapid.SampledFrom(limited))
		}
		if fallback, ok := p.FallbackPolicy(); ok && len(limited) > 0 {
			*k.of(p.Fallback) = draw(&fallback, rapid.SampledFrom(limited))
		}
	}
}

// drawStrategy draws any strategy that the kind of p allows, with its parameters.
func drawStrategy(t *rapid.T, p *Policy) {
	if rapid.Bool().Draw(t, "fixed windows") {
		drawFixedWindows(t, p)
		return
	}
	p.Strategy = rapid.SampledFrom([]Strategy{GCRA, TokenBucket, SlidingWindow, SlidingWindowLog, LeakyBucket}).Draw(t, "strategy")
	if p.Strategy == LeakyBucket && p.Kind != Limit {
		p.Strategy = GCRA
	}
	positive := rapid.OneOf(rapid.Float64Range(0.01, 1e6),
		rapid.Map(rapid.IntRange(1, 1_000_000), func(n int) float64 { return float64(n) }))
	r := strategy.Params{Name: p.Strategy, Limit: positive.Draw(t, "limit"), Period: 60_000}
	if rapid.Bool().Draw(t, "other period") {
		r.Period = strategy.MaxBuckets + positive.Draw(t, "period")
	}
	switch p.Strategy {
	case GCRA, TokenBucket:
		// The bound makes the burst refill within escrow.MaxPeriod.
		r.Burst = min(rapid.OneOf(rapid.Just(r.Limit), positive).Draw(t, "burst"), 1e5*r.Limit)
		if p.Strategy == GCRA {
			r.Burst = max(r.Burst, 1)
		}
	case SlidingWindow:
		r.Buckets = rapid.OneOf(rapid.Just(defaultBuckets), rapid.IntRange(1, strategy.MaxBuckets)).Draw(t, "buckets")
	case LeakyBucket:
		r.MaxDelay = rapid.OneOf(rapid.Just(2000.0), rapid.Float64Range(0, strategy.MaxQueue)).Draw(t, "maxDelay")
	}
	p.Rate = r
}

// drawFixedWindows draws a limit, and a cadence that the kind of p allows.
func drawFixedWindows(t *rapid.T, p *Policy) {
	p.Strategy = FixedWindow
	p.Limit = escrow.Credits(rapid.Int64Range(1, int64(escrow.MaxCredits)).Draw(t, "limit"))
	if p.Kind != FairShare && rapid.IntRange(0, 9).Draw(t, "zero") == 9 {
		p.Limit = 0
	}
	if p.Kind != FairShare && rapid.Bool().Draw(t, "calendar") {
		p.Cadence = drawCalendar(t)
		return
	}
	unit := rapid.SampledFrom(units).Draw(t, "unit").ms
	period := unit * escrow.Millis(rapid.Int64Range(1, int64(escrow.MaxPeriod/unit)).Draw(t, "period"))
	p.Cadence = escrow.Cadence{Kind: escrow.Fixed, Period: period}
	if p.Kind != FairShare {
		p.Cadence.Anchor = escrow.Millis(rapid.Int64Range(0, int64(period)-1).Draw(t, "anchor"))
	}
}

func drawCalendar(t *rapid.T) escrow.Cadence {
	c := escrow.Cadence{Kind: escrow.Kind(rapid.IntRange(int(escrow.CalendarDay), int(escrow.CalendarYear)).Draw(t, "period"))}
	if name := rapid.SampledFrom([]string{"", "", "Europe/Paris", "Etc/GMT+5", "UTC"}).Draw(t, "timezone"); name == "" {
		c.OffsetMinutes = rapid.Int32Range(-maxOffsetMinutes, maxOffsetMinutes).Draw(t, "offset")
	} else {
		zone, err := timezone.Compile(name)
		if err != nil {
			t.Fatal(err)
		}
		c.Zone = zone
	}
	switch c.Kind {
	case escrow.CalendarWeek:
		c.WeekStart = rapid.Int32Range(0, 6).Draw(t, "weekStart")
	case escrow.CalendarMonth:
		c.BillingPeriods = rapid.Bool().Draw(t, "billingPeriods")
	}
	return c
}

// drawLeasing draws the Leasing of a policy that grants leases.
func drawLeasing(t *rapid.T, hasFixedWindows bool) Leasing {
	if !rapid.Bool().Draw(t, "has a batch") {
		return Leasing{ByNodes: rapid.Bool().Draw(t, "byNodes")}
	}
	l := Leasing{
		ByNodes: true, Batch: rapid.IntRange(1, int(escrow.MaxCredits)).Draw(t, "batch"),
		LowWater:        rapid.Float64Range(0, float64(escrow.MaxCredits)).Draw(t, "lowWater"),
		ReturnIdleAfter: escrow.Millis(rapid.Int64Range(0, int64(escrow.MaxPeriod)).Draw(t, "idle")),
	}
	if hasFixedWindows && rapid.Bool().Draw(t, "learns") {
		price := rapid.OneOf(rapid.SampledFrom([]float64{DefaultStrandPenalty, DefaultOrderCost}), rapid.Float64Range(1e-300, 1e9))
		l.Sizing = rapid.SampledFrom([]Sizing{EOQ, PredictiveEOQ}).Draw(t, "sizing")
		l.OrderCost, l.StrandPenalty = price.Draw(t, "order"), price.Draw(t, "strand")
	}
	return l
}

func drawConcurrency(t *rapid.T) concurrency.Config {
	c := concurrency.DefaultConfig()
	c.MinLimit = rapid.IntRange(1, concurrency.MaxMaxLimit).Draw(t, "min")
	c.MaxLimit = rapid.OneOf(rapid.Just(c.MinLimit), rapid.IntRange(c.MinLimit, concurrency.MaxMaxLimit)).Draw(t, "max")
	within := rapid.IntRange(c.MinLimit, c.MaxLimit)
	c.InitialLimit = within.Draw(t, "initial")
	c.PerKey = !c.Adaptive() && rapid.Bool().Draw(t, "perKey")
	c.Aggregate = rapid.SampledFrom([]concurrency.Aggregate{"", concurrency.Median, concurrency.Minimum}).Draw(t, "aggregate")
	c.LocalOnly = rapid.Bool().Draw(t, "localOnly")
	if rapid.Bool().Draw(t, "defaults") {
		return c
	}
	heartbeats := rapid.Int64Range(int64(concurrency.MinHeartbeat), int64(concurrency.MaxHeartbeat))
	c.Heartbeat = concurrency.Millis(heartbeats.Draw(t, "heartbeat"))
	c.Algorithm = rapid.SampledFrom([]concurrency.Algorithm{concurrency.Gradient2, concurrency.AIMD}).Draw(t, "algorithm")
	c.RTTWindow = rapid.IntRange(1, concurrency.MaxRTTWindow).Draw(t, "window")
	c.Smoothing = rapid.Float64Range(1e-300, 1).Draw(t, "smoothing")
	c.Tolerance = rapid.Float64Range(1, 1e300).Draw(t, "tolerance")
	c.BackoffRatio = rapid.Float64Range(0.5, 0.999).Draw(t, "backoff")
	if rapid.Bool().Draw(t, "probing") {
		c = c.WithProbing()
		c.Tolerance = rapid.OneOf(rapid.Just(c.Tolerance), rapid.Float64Range(concurrency.MinProbingTolerance, 100)).Draw(t, "tolerance")
	}
	return c
}

// drawDomain draws a valid Domain. Its rules name no policy that counts as generated, so Plan renames and deletes none.
func drawDomain(t *rapid.T, name *rapid.Generator[string]) Policy {
	domain := name.Filter(func(s string) bool { return len(DomainName(s)) <= MaxNameLen }).Draw(t, "domain")
	var rules []Rule
	seen := map[string]bool{}
	for _, r := range rapid.SliceOfN(rapid.Custom(drawRule), 0, 3).Draw(t, "rules") {
		if r.check(seen) == nil && checkRules(append(rules, r)) == nil {
			rules = append(rules, r)
		}
	}
	return NewDomain(domain, rules)
}

// drawRule draws a rule that is nearly always valid.
func drawRule(t *rapid.T) Rule {
	word := rapid.OneOf(rapid.SampledFrom([]string{"user", "/files/*", "a, b=c", "%2C", "constructor"}), anyName)
	optional := rapid.OneOf(rapid.Just(""), word)
	r := Rule{
		Shadow: rapid.Bool().Draw(t, "shadow"), Prepaid: rapid.Bool().Draw(t, "prepaid"), Refunds: rapid.Bool().Draw(t, "refunds"),
		QuotaMode: rapid.Bool().Draw(t, "quotaMode"), Metadata: rapid.SampledFrom([]string{"", `{"tier": "gold"}`}).Draw(t, "metadata"),
		Name: optional.Draw(t, "name"), Replaces: rapid.SliceOfN(word, 0, 2).Draw(t, "replaces"),
	}
	r.Postpaid = !r.Prepaid && rapid.Bool().Draw(t, "postpaid")
	for range rapid.IntRange(1, 2).Draw(t, "entries") {
		r.Descriptor = append(r.Descriptor, Entry{word.Draw(t, "key"), optional.Draw(t, "value")})
	}
	r.Shared = r.Descriptor[len(r.Descriptor)-1].IsPattern() && rapid.Bool().Draw(t, "shared")
	switch rapid.SampledFrom([]string{"plan", "limit", "deny", "unlimited", "nothing"}).Draw(t, "action") {
	case "plan":
		r.Policy, r.Plan = shortName.Draw(t, "policy"), optional.Draw(t, "plan")
	case "limit":
		r.Policy, r.Limit = shortName.Draw(t, "policy"), rapid.Int64Range(1, int64(escrow.MaxCredits)).Draw(t, "limit")
	case "deny":
		r.Deny = escrow.Millis(rapid.Int64Range(1, int64(escrow.MaxPeriod)).Draw(t, "deny"))
	case "unlimited":
		r.Unlimited = true
	}
	if mayReserve := r.Policy != "" && !r.Postpaid && !r.QuotaMode; mayReserve && rapid.IntRange(0, 7).Draw(t, "reserves") == 7 {
		r.ReserveFor = escrow.Millis(rapid.Int64Range(int64(MinReserveFor), int64(MaxReserveFor)).Draw(t, "reserveFor"))
	}
	return r
}

// anyName draws any name that is allowed, shortName one of a few.
var (
	anyName = rapid.OneOf(
		rapid.SampledFrom([]string{
			"null", "true", "~", "1", "<<", "a: b", "#", "- x", "*a", "&a", "!t", "'", `"`, `\`, " ", "é", "\u2028",
			"\ufeff", "\uffff", "\U0010ffff", "limiters", "domain", "descriptors",
		}),
		rapid.StringN(1, 256, MaxNameLen),
	).Filter(func(s string) bool { return checkName(s) == nil })
	shortName = rapid.SampledFrom([]string{"a", "b", "c", "d", "e"})
)

// drawPolicies draws a valid set, sorted by name.
func drawPolicies(t *rapid.T, label string, name *rapid.Generator[string]) []Policy {
	set := rapid.SliceOfNDistinct(drawPolicy(name), 0, 5, func(p Policy) string { return p.Name }).Draw(t, label)
	for i := range set {
		if p := &set[i]; len(p.Plans) > 0 { // Several policies may have drawn the same plan.
			p.PlansFrom = p.Name
		}
	}
	slices.SortFunc(set, compareNames)
	return set
}

// checkRoundTrip checks that policies are valid, that Parse returns them from the result of Format, and that this
// result does not depend on their order.
func checkRoundTrip(t rapid.TB, policies []Policy) {
	t.Helper()
	for _, p := range policies {
		if err := p.Validate(); err != nil {
			t.Fatalf("%+v: %v", p, err)
		}
	}
	file := Format(policies)
	again, err := Parse("again", file)
	if err != nil || !equalPolicies(again.Policies, policies) || len(again.Warnings.List) > 0 {
		t.Fatalf("policies %+v\nwritten as\n%s\nread as %+v, %v, with warnings %v",
			policies, file, again.Policies, err, again.Warnings.List)
	}
	backwards := slices.Clone(policies)
	slices.Reverse(backwards)
	if !bytes.Equal(Format(backwards), file) {
		t.Fatalf("the order of policies changes what is written:\n%s", file)
	}
}

// checkConversion checks that file is accepted, and that applying its native form afterwards changes nothing.
func checkConversion(t rapid.TB, file string) {
	t.Helper()
	converted := mustParse(t, file)
	checkRoundTrip(t, converted)
	for _, c := range Preview(converted, mustParse(t, string(Format(converted))), true) {
		if c.Kind != Unchanged {
			t.Fatalf("the native form of\n%s\nchanges\n%v", file, c)
		}
	}
}

func TestFormatRoundTrip(t *testing.T) {
	property.Check(t, func(t *rapid.T) { checkRoundTrip(t, drawPolicies(t, "policies", anyName)) })
}

// encodeJSON returns a map or a scalar of a native file as JSON. It keeps the order of keys, which matters for the rules of
// a domain.
func encodeJSON(t rapid.TB, n *node) string {
	switch n.kind {
	case mapping:
		var members []string
		for _, e := range n.fields {
			members = append(members, encodeJSON(t, &node{kind: text, value: e.key})+": "+encodeJSON(t, &e.node))
		}
		return "{" + strings.Join(members, ",\n") + "}"
	case text:
		quoted, err := json.Marshal(n.value)
		if err != nil {
			t.Fatal(err)
		}
		return string(quoted)
	}
	return n.value
}

// A native file means the same in JSON as in YAML.
func TestNotationsAgree(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		policies := drawPolicies(t, "policies", anyName)
		parser := fileParser{isNative: true}
		top, ok := parser.parseYAML(Format(policies))
		if !ok {
			t.Fatal(&parser.problems)
		}
		file := encodeJSON(t, &top)
		if got := mustParse(t, file); !equalPolicies(got, policies) {
			t.Fatalf("policies %+v\nwritten as\n%s\nread as %+v", policies, file, got)
		}
	})
}

func TestReserveForInFiles(t *testing.T) {
	parse := func(rules string) ([]Policy, error) {
		file, err := Parse("f", []byte("version: 2\ndomains: {d: {"+rules+"}}"))
		if err != nil {
			return nil, err
		}
		return file.Policies, nil
	}
	for rules, want := range map[string]string{
		"k: {policy: p, reserveFor: 999ms}":                               "reserveFor",
		"k: {policy: p, reserveFor: 61m}":                                 "reserveFor",
		"k: {reserveFor: 1m}":                                             "needs a policy",
		"k: {policy: p, reserveFor: 1m, postpaid: true}":                  "cannot be postpaid",
		"k: {policy: p, reserveFor: 1m}, q: {policy: p, quotaMode: true}": "both reserveFor and quotaMode",
		"tkcoord.reservation: {policy: p}":                                "needs no rule",
	} {
		if _, err := parse(rules); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want an error with %q", rules, err, want)
		}
	}
	before, _ := parse("k: {policy: p, reserveFor: 2m}, j: {policy: p}")
	for rules, want := range map[string]bool{
		"k: {policy: p, reserveFor: 1m}": true, "k: {policy: p, reserveFor: 3m}": false, "j: {policy: p, reserveFor: 3m}": true,
	} {
		after, _ := parse(rules)
		if notes := Preview(before, after, false)[0].Notes; slices.Contains(notes, noteShorterTTL) != want {
			t.Errorf("%s: the plan has the notes %q", rules, notes)
		}
	}
}
