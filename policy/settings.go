package policy

import (
	"slices"
	"strconv"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
)

// A setting is one key of a native file, with its formatted value.
type setting struct {
	// block is the key whose map has this one, such as plans. It is "" for the keys of the policy itself.
	block, key string
	value      string
	isDefault  bool // true if value is the key's default
}

// name returns the key qualified with its block, such as plans.pro.
func (s setting) name() string {
	if s.block == "" {
		return s.key
	}
	return s.block + "." + s.key
}

// A writer collects the settings of one map.
type writer struct{ list []setting }

// word adds a key with a formatted value. def is the key's default, or "" if it has none. Format
// omits a key whose value is the default. number and int add a key without a default, and the methods
// whose names end in Or add a key with one.
func (w *writer) word(key, value, def string) {
	w.list = append(w.list, setting{key: key, value: value, isDefault: value == def})
}

func (w *writer) number(key string, x float64) { w.word(key, formatNumber(x), "") }

func (w *writer) numberOr(key string, x, def float64) {
	w.word(key, formatNumber(x), formatNumber(def))
}

func (w *writer) int(key string, n int64) { w.word(key, strconv.FormatInt(n, 10), "") }

func (w *writer) intOr(key string, n, def int64) {
	w.word(key, strconv.FormatInt(n, 10), strconv.FormatInt(def, 10))
}

func (w *writer) durationOr(key string, ms, def escrow.Millis) {
	w.word(key, formatDuration(ms), formatDuration(def))
}

// wordIf adds a key without a default if isSet is true.
func (w *writer) wordIf(isSet bool, key, value string) {
	if isSet {
		w.word(key, value, "")
	}
}

// flag adds a boolean key if it is true.
func (w *writer) flag(key string, isSet bool) { w.wordIf(isSet, key, "true") }

// pairs returns each key that differs from its default as "key: value". The keys of a block become one pair.
func (w *writer) pairs() (pairs []string) {
	var inBlock []string
	list := slices.DeleteFunc(slices.Clone(w.list), func(s setting) bool { return s.isDefault })
	for i, s := range list {
		if s.block == "" {
			pairs = append(pairs, s.key+": "+s.value)
			continue
		}
		inBlock = append(inBlock, s.key+": "+s.value)
		if i+1 == len(list) || list[i+1].block != s.block {
			pairs, inBlock = append(pairs, s.block+": "+formatMap(inBlock)), nil
		}
	}
	return pairs
}

// flowMap returns the keys that differ from their defaults as a map in braces.
func (w *writer) flowMap() string { return formatMap(w.pairs()) }

// formatMap returns a map in braces with the given "key: value" pairs.
func formatMap(pairs []string) string { return "{" + strings.Join(pairs, ", ") + "}" }

// settings returns the keys that a valid policy has in a file, in the order in which Format writes them. The
// keys of a domain are its descriptors.
func settings(p Policy) []setting {
	var w writer
	if p.Kind == Domain {
		for _, r := range p.Rules {
			w.word(formatKey(r.Descriptor.String()), r.format(), "")
		}
		return w.list
	}
	w.wordIf(p.Description != "", "description", strconv.Quote(p.Description))
	w.flag("shadow", p.Shadow)
	w.limit(&p)
	w.flag("overdraft", p.Overdraft)
	w.flag("fairShare", p.Kind == FairShare)
	w.wordIf(p.Kind == Concurrency, "concurrency", formatConcurrency(p.Concurrency))
	w.wordIf(p.Counter != "", "counter", formatText(p.Counter))
	w.wordIf(p.Then != "", "then", formatText(p.Then))
	w.flag("journal", p.Journal)
	w.wordIf(p.BlockFor > 0, "blockFor", formatDuration(p.BlockFor))
	w.wordIf(p.MaxKeys != 0, "maxKeys", strconv.Itoa(p.MaxKeys))
	if p.OnMaxKeys == p.Overflow() { // Otherwise it is the default, which does not apply to this kind of policy.
		w.word("onMaxKeys", p.OnMaxKeys.String(), Sketch.String())
	}
	w.wordIf(p.NoDenialCache, "cacheDenials", "false")
	w.wordIf(p.NeverFailsOpen, "failOpen", "false")
	w.wordIf(p.Leasing != Leasing{}, "leasing", p.Leasing.format())
	w.flag("fleetLeases", p.FleetLeases)
	if p.Fallback != nil {
		w.word(FallbackName, formatFallback(&p), "")
	}
	w.flag("applicationRefunds", p.ApplicationRefunds)
	w.wordIf(p.ThrottleKit != Origin{}, "throttlekit", p.ThrottleKit.format())
	w.wordIf(p.PlansFrom != "", "plansFrom", formatText(p.PlansFrom))
	return slices.Concat(w.list, formatWindows(&p), plansKey.format(&p), patternsKey.format(&p))
}

// limit writes the limitKeys of a policy or a window.
func (w *writer) limit(p *Policy) {
	if p.Strategy == "" {
		return
	}
	w.word("strategy", string(p.Strategy), string(FixedWindow))
	if p.HasFixedWindows() {
		w.int("limit", int64(p.Limit))
		w.cadence(p.Cadence)
		return
	}
	r := p.Rate
	w.number("limit", r.Limit)
	w.word("period", FormatPeriod(r.Period), "")
	switch {
	case r.HasBurst():
		w.numberOr("burst", r.Burst, r.Limit)
	case r.Name == SlidingWindow:
		w.intOr("buckets", int64(r.Buckets), defaultBuckets)
	case r.Name == LeakyBucket:
		w.word("maxDelay", FormatPeriod(r.MaxDelay), "")
	}
}
