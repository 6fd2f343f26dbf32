package policy

import (
	"strconv"

	"github.com/tkcoord/tkcoord/escrow"
)

// A setting is one key of a policy file, with its formatted value.
type setting struct {
	block, key string // block is "" for the keys of the policy itself
	value      string
	isDefault  bool // true if value is the key's default
}

// name returns the key qualified with its block, such as twoTier.batch.
func (s setting) name() string {
	if s.block == "" {
		return s.key
	}
	return s.block + "." + s.key
}

// A writer collects the settings of one policy.
type writer struct {
	// block is the name of the block to which the next keys belong, or "" outside a block.
	block string
	list  []setting
}

// word adds a key with a formatted value. def is the key's default, or "" if it has none. Format
// omits a key whose value is the default. number and int add a key without a default, and numberOr
// and intOr add a key with one.
func (w *writer) word(key, value, def string) {
	w.list = append(w.list, setting{w.block, key, value, value == def})
}

func (w *writer) number(key string, x float64) { w.word(key, formatNumber(x), "") }

func (w *writer) numberOr(key string, x, def float64) {
	w.word(key, formatNumber(x), formatNumber(def))
}

func (w *writer) int(key string, n int64) { w.word(key, strconv.FormatInt(n, 10), "") }

func (w *writer) intOr(key string, n, def int64) {
	w.word(key, strconv.FormatInt(n, 10), strconv.FormatInt(def, 10))
}

// settings returns the keys that a valid policy has in a file, in the order in
// which Format writes them.
func settings(p Policy) []setting {
	var w writer
	w.shadow(&p)
	if p.NoDenialCache {
		w.word("cacheDenials", "false", "")
	}
	if p.NeverLeases {
		w.word("leasing", "never", "")
	}
	if p.BlockFor > 0 {
		w.word("blockFor", formatDuration(p.BlockFor), "")
	}
	if p.RegionMinimum > 0 {
		w.word("regionMinimum", p.RegionMinimum.String(), "")
	}
	w.limit(&p)
	w.windows(&p)
	w.sizes(plansKey, &p)
	w.sizes(patternsKey, &p)
	return w.list
}

// limit writes the strategy, the bound on keys and the block of a policy.
func (w *writer) limit(p *Policy) {
	if p.Kind == Meter || p.Kind == Fair { // all other settings of these kinds are inside the block
		kinds[p.Kind].write(w, p)
		return
	}
	if p.Strategy != "" {
		w.word("strategy", string(p.Strategy), "")
		w.strategy(p)
	}
	w.keyBound(p)
	if p.Kind != Plain {
		kinds[p.Kind].write(w, p)
	}
}

// strategy writes the parameters of a strategy.
func (w *writer) strategy(p *Policy) {
	r := p.Rate
	switch {
	case p.UsesLedger():
		w.ledger(p)
	case r.Name == LeakyBucket:
		w.number("ratePerSec", r.RefillPerSec)
		w.number("maxQueueMs", r.Period)
	case r.Name == TokenBucket:
		w.number("capacity", r.Capacity)
		w.number("refillPerSec", r.RefillPerSec)
	default:
		w.number("limit", r.Limit)
		if r.Rolling {
			w.word("resetCadence", rolling, "")
		}
		w.word("period", formatPeriod(r.Period), "")
		if r.Name == GCRA {
			w.numberOr("burst", r.Burst, r.Limit)
		}
		if r.Name == SlidingWindow || r.Rolling {
			w.intOr("buckets", int64(r.Buckets), defaultBuckets)
		}
	}
}

// ledger writes a limit and its windows.
func (w *writer) ledger(p *Policy) {
	c := p.Cadence
	w.int("limit", int64(p.Limit))
	if p.Strategy == Quota {
		w.word("resetCadence", c.Kind.String(), "")
	}
	if c.Kind == escrow.Fixed {
		w.word("period", formatDuration(c.Period), "")
	}
	switch {
	case p.Strategy != Quota || p.Kind == Federated:
	case c.Kind == escrow.Fixed:
		w.intOr("anchor", int64(c.Anchor), 0)
	default:
		w.calendar(c)
	}
}
