package policy

import (
	"cmp"
	"fmt"

	"github.com/tkcoord/tkcoord/concurrency"
)

const (
	// byCluster is the value of adaptive.by for a concurrency.Config without an Aggregate.
	byCluster = "cluster"
	// These are the values of onOutage.
	denyInOutage, localInOutage = "deny", "local"
)

var (
	concurrencyKeys = []string{"limit", "perKey", "adaptive", "heartbeat", "onOutage"}
	// estimatorKeys lists the keys that tune the estimator of an adaptive limit in all formats.
	estimatorKeys = []string{"algorithm", "rttWindow", "smoothing", "tolerance", "backoffRatio"}
	adaptiveKeys  = append([]string{"min", "initial", "by"}, estimatorKeys...)

	probingTolerances = numberRule{
		fmt.Sprintf("a number from %v to %v", concurrency.MinProbingTolerance, concurrency.MaxProbingTolerance),
		func(x float64) bool {
			return x >= concurrency.MinProbingTolerance && x <= concurrency.MaxProbingTolerance
		},
	}
)

// fixedConcurrency returns c as a fixed limit of c.MaxLimit, without the settings that only an adaptive limit uses.
func fixedConcurrency(c concurrency.Config) concurrency.Config {
	fixed := concurrency.DefaultConfig()
	fixed.MinLimit, fixed.InitialLimit, fixed.MaxLimit = c.MaxLimit, c.MaxLimit, c.MaxLimit
	fixed.PerKey, fixed.Heartbeat, fixed.LocalOnly = c.PerKey, c.Heartbeat, c.LocalOnly
	return fixed
}

// readConcurrency reads the value of the key concurrency.
func (b section) readConcurrency() concurrency.Config {
	c := concurrency.DefaultConfig()
	if b.rejectThrottleKitConcurrency() {
		return c
	}
	b.respell(concurrencySpelling)
	if b.find("limit") == nil {
		b.reportMissing("limit", "the number of requests that may be in flight")
	}
	c.MaxLimit, c.PerKey = int(b.whole("limit", 1, concurrency.MaxMaxLimit, concurrency.MaxMaxLimit)), b.boolean("perKey")
	c.Heartbeat = b.millis("heartbeat", concurrency.MinHeartbeat, concurrency.MaxHeartbeat, c.Heartbeat)
	outage, _ := b.choice("onOutage", denyInOutage, "got", []string{denyInOutage, localInOutage})
	c.LocalOnly = outage == localInOutage
	c = fixedConcurrency(c)
	if adaptive, ok := b.optionalMap("adaptive", "a map with the estimator's options, such as {} or {min: 4}"); ok {
		adaptive.readAdaptive(&c)
		if c.PerKey && c.Adaptive() {
			b.reject(adaptive.line, adaptive.at, "excludes perKey, because the limit of a key is fixed: remove one of the two")
		}
	}
	b.reportUnread("", concurrencyKeys)
	return c
}

// readAdaptive reads the value of the key adaptive into c, whose MaxLimit is set.
func (b section) readAdaptive(c *concurrency.Config) {
	b.respell(adaptiveSpelling)
	highest := int64(c.MaxLimit)
	lowest := b.whole("min", 1, highest, 1)
	c.MinLimit, c.InitialLimit = int(lowest), int(b.whole("initial", lowest, highest, lowest))
	algorithms := []string{string(concurrency.Probing), string(concurrency.Gradient2), string(concurrency.AIMD)}
	algorithm, ok := b.choice("algorithm", string(concurrency.Probing), "got", algorithms)
	c.Algorithm = concurrency.Algorithm(algorithm)
	if ok && c.Algorithm == concurrency.Probing {
		*c = c.WithProbing()
		c.Tolerance = b.number("tolerance", probingTolerances, c.Tolerance)
		b.reportUnread("the default algorithm, probing,", adaptiveKeys)
		return
	}
	choices := []string{byCluster, string(concurrency.Median), string(concurrency.Minimum)}
	if by, _ := b.choice("by", byCluster, "got", choices); by != byCluster {
		c.Aggregate = concurrency.Aggregate(by)
	}
	b.readEstimator(c)
	b.reportUnread("", adaptiveKeys)
}

// readEstimator reads the options of the algorithms of the ThrottleKit contract into c.
func (b section) readEstimator(c *concurrency.Config) {
	c.RTTWindow = int(b.floor("rttWindow", 1, concurrency.MaxRTTWindow, int64(c.RTTWindow)))
	c.Smoothing = b.number("smoothing", aboveZeroToOne, c.Smoothing)
	c.Tolerance = b.number("tolerance", oneOrMore, c.Tolerance)
	c.BackoffRatio = b.number("backoffRatio", halfToBelowOne, c.BackoffRatio)
}

// formatConcurrency returns the value of the key concurrency.
func formatConcurrency(c concurrency.Config) string {
	var w writer
	w.int("limit", int64(c.MaxLimit))
	w.flag("perKey", c.PerKey)
	if c != fixedConcurrency(c) {
		w.word("adaptive", formatAdaptive(c), "")
	}
	w.durationOr("heartbeat", c.Heartbeat, concurrency.DefaultConfig().Heartbeat)
	if c.LocalOnly {
		w.word("onOutage", localInOutage, "")
	}
	return w.flowMap()
}

// formatAdaptive returns the value of the key adaptive.
func formatAdaptive(c concurrency.Config) string {
	var w writer
	d := concurrency.DefaultConfig()
	if c.Algorithm == concurrency.Probing {
		d = d.WithProbing()
	}
	w.intOr("min", int64(c.MinLimit), 1)
	w.intOr("initial", int64(c.InitialLimit), int64(c.MinLimit))
	w.word("algorithm", string(c.Algorithm), string(concurrency.Probing))
	w.word("by", cmp.Or(string(c.Aggregate), byCluster), byCluster)
	w.intOr("rttWindow", int64(c.RTTWindow), int64(d.RTTWindow))
	w.numberOr("smoothing", c.Smoothing, d.Smoothing)
	w.numberOr("tolerance", c.Tolerance, d.Tolerance)
	w.numberOr("backoffRatio", c.BackoffRatio, d.BackoffRatio)
	return w.flowMap()
}
