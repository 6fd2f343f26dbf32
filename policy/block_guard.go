package policy

import (
	"fmt"
	"math"
	"strconv"

	"github.com/tkcoord/tkcoord/concurrency"
)

const (
	distributed           = "distributedConcurrency"
	failClosed, localOnly = "fail-closed", "local-only"
	defaultProbeSamples   = 5
)

// guardBlock describes policies that limit the number of requests in flight.
var guardBlock = block{
	names: []string{"concurrency", distributed},
	read: func(m section, p *Policy, name string) string {
		what := "concurrency without a strategy"
		if m.find("strategy") != nil {
			what = m.readRate(p)
		}
		m.block(name).readGuard(p, name)
		return what
	},
	write: func(w *writer, p *Policy) {
		c, d := p.Guard, concurrency.DefaultConfig()
		w.block = "concurrency"
		if c.Aggregate != "" {
			w.block = distributed
		}
		w.intOr("minLimit", int64(c.MinLimit), int64(d.MinLimit))
		w.intOr("maxLimit", int64(c.MaxLimit), int64(d.MaxLimit))
		w.intOr("initialLimit", int64(c.InitialLimit), int64(c.MinLimit))
		w.word("algorithm", string(c.Algorithm), string(d.Algorithm))
		w.intOr("rttWindow", int64(c.RTTWindow), int64(d.RTTWindow))
		w.numberOr("smoothing", c.Smoothing, d.Smoothing)
		w.numberOr("tolerance", c.Tolerance, d.Tolerance)
		w.numberOr("backoffRatio", c.BackoffRatio, d.BackoffRatio)
		w.word("perKey", strconv.FormatBool(c.PerKey), "false")
		w.intOr("heartbeatMs", int64(c.Heartbeat), int64(d.Heartbeat))
		if r := c.Recalibration; r.Every > 0 {
			w.int("probeEveryMs", int64(r.Every))
			w.intOr("probeLimit", int64(r.Limit), int64(c.MinLimit))
			w.intOr("probeSamples", int64(r.Samples), defaultProbeSamples)
		}
		if c.Aggregate != "" {
			outage := failClosed
			if c.LocalOnly {
				outage = localOnly
			}
			w.word("aggregate", string(c.Aggregate), string(concurrency.Median))
			w.word("onCoordinatorOutage", outage, failClosed)
		}
	},
	checkStrategy: func(p *Policy) error {
		if p.Strategy == "" {
			return nil
		}
		return checkKnownStrategy(p)
	},
	checkUnset: func(p *Policy) error {
		if p.Guard != (concurrency.Config{}) {
			return fmt.Errorf("a %v policy does not limit concurrency", p.Kind)
		}
		return nil
	},
	checkFields: func(p *Policy) error {
		if err := p.Guard.Validate(); err != nil {
			return fmt.Errorf("concurrency: %w", err)
		}
		return nil
	},
}

var guardKeys = []string{
	"minLimit", "maxLimit", "initialLimit", "algorithm", "rttWindow", "smoothing", "tolerance", "backoffRatio", "perKey",
	"heartbeatMs", "probeEveryMs", "probeLimit", "probeSamples",
}

// readGuard reads a concurrency or distributedConcurrency block into p.
func (b section) readGuard(p *Policy, name string) {
	p.Kind = Guarded
	if !b.isMap("expected an object: a map with minLimit and maxLimit") {
		return
	}
	c := concurrency.DefaultConfig()
	c.MinLimit = int(b.floor("minLimit", 1, concurrency.MaxMaxLimit, int64(c.MinLimit)))
	c.MaxLimit = int(b.floor("maxLimit", 1, concurrency.MaxMaxLimit, int64(c.MaxLimit)))
	c.InitialLimit = int(b.floor("initialLimit", 1, concurrency.MaxMaxLimit, int64(c.MinLimit)))
	algorithm, _ := b.choice("algorithm", string(c.Algorithm), "got", []string{string(concurrency.Gradient2), string(concurrency.AIMD)})
	c.Algorithm = concurrency.Algorithm(algorithm)
	c.RTTWindow = int(b.floor("rttWindow", 1, concurrency.MaxRTTWindow, int64(c.RTTWindow)))
	c.Smoothing = b.number("smoothing", aboveZeroToOne, c.Smoothing)
	c.Tolerance = b.number("tolerance", oneOrMore, c.Tolerance)
	c.BackoffRatio = b.number("backoffRatio", halfToBelowOne, c.BackoffRatio)
	c.PerKey = b.boolean("perKey")
	c.Heartbeat = b.heartbeat(c.Heartbeat)
	if every := b.whole("probeEveryMs", 0, int64(concurrency.MaxProbeEvery), 0); every > 0 {
		c.Recalibration = concurrency.Recalibration{
			Every:   concurrency.Millis(every),
			Limit:   int(b.whole("probeLimit", int64(c.MinLimit), int64(c.MaxLimit), int64(c.MinLimit))),
			Samples: int(b.whole("probeSamples", 1, concurrency.MaxRTTWindow, defaultProbeSamples)),
		}
	}
	switch {
	case c.MaxLimit < c.MinLimit:
		b.reject(b.line, b.at, "maxLimit: got %d: must be at least minLimit, which is %d", c.MaxLimit, c.MinLimit)
	case c.InitialLimit < c.MinLimit || c.InitialLimit > c.MaxLimit:
		b.reject(b.line, b.at, "initialLimit: got %d: must be from minLimit (%d) to maxLimit (%d)", c.InitialLimit, c.MinLimit, c.MaxLimit)
	case c.PerKey && c.MinLimit != c.MaxLimit:
		b.reject(b.line, b.at, "perKey: minLimit (%d) and maxLimit (%d) must be equal: the limit of a key is fixed", c.MinLimit, c.MaxLimit)
	case c.Recalibration.Every > 0 && !c.Adaptive():
		b.reject(b.line, b.at, "probeEveryMs: minLimit and maxLimit are both %d: a fixed limit does not use probes", c.MinLimit)
	}
	known := guardKeys
	if name == distributed {
		aggregate, _ := b.choice("aggregate", string(concurrency.Median), "got",
			[]string{string(concurrency.Median), string(concurrency.Minimum)})
		outage, _ := b.choice("onCoordinatorOutage", failClosed, "got", []string{failClosed, localOnly})
		c.Aggregate, c.LocalOnly = concurrency.Aggregate(aggregate), outage == localOnly
		// Accept and ignore prefix. In ThrottleKit it prefixes the keys in a store, but here each
		// policy has its own limit regardless.
		b.find("prefix")
		known = append([]string{"aggregate", "onCoordinatorOutage", "prefix"}, guardKeys...)
	}
	p.Guard = c
	b.reportUnread(name, known)
}

// heartbeat reads heartbeatMs. The ThrottleKit contract accepts any interval, so a value outside
// the supported range is clamped with a warning.
func (b section) heartbeat(def concurrency.Millis) concurrency.Millis {
	given := concurrency.Millis(b.whole("heartbeatMs", 1, math.MaxInt32, int64(def)))
	taken := min(max(given, concurrency.MinHeartbeat), concurrency.MaxHeartbeat)
	if taken != given {
		b.warnings.add(b.file, b.line, b.at, "heartbeatMs: got %d, which is read as %d: edges report every %d to %d ms",
			given, taken, concurrency.MinHeartbeat, concurrency.MaxHeartbeat)
	}
	return taken
}
