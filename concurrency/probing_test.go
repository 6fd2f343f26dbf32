package concurrency

import (
	"container/heap"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// A model is a backend with workers and a FIFO queue behind a Limiter. Requests arrive at random,
// and are refused while the limit is reached. Times are in ms.
type model struct {
	t       *testing.T
	rand    *rand.Rand
	limiter Limiter
	now     float64

	workers int
	// service is the mean service time.
	service float64
	shape   shape
	// rate is the number of arrivals in each ms.
	rate float64
	// sheds is true if the backend drops a request instead of queueing it. errors is the fraction of
	// requests that it drops regardless of its load.
	sheds  bool
	errors float64

	running finishes
	queue   []float64 // the arrival times of the waiting requests
	// edges has the unreported samples of each edge. The edges report in turn, each once in a
	// heartbeat. Without edges, each request is observed when it finishes, as a slot is.
	edges    []modelEdge
	reports  int
	reportAt float64

	misses []string
}

type modelEdge struct {
	samples Samples
	since   float64
	peak    int64
}

type finish struct{ at, arrivedAt float64 }

type finishes []finish

func (h finishes) Len() int           { return len(h) }
func (h finishes) Less(i, j int) bool { return h[i].at < h[j].at }
func (h finishes) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *finishes) Push(x any)        { *h = append(*h, x.(finish)) }
func (h *finishes) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}

// A shape is a distribution of service times.
type shape struct {
	// draw returns a service time as a multiple of the mean.
	draw func(*rand.Rand) float64
	// slowdown and busy bound the outcome of a period. They are the targets for
	// constant service times, and allow for chance otherwise.
	slowdown, busy float64
}

var shapes = map[string]shape{
	"constant":    {func(*rand.Rand) float64 { return 1 }, 3, 0.85},
	"exponential": {(*rand.Rand).ExpFloat64, 4.5, 0.65},
	"log-normal":  {func(r *rand.Rand) float64 { return math.Exp(r.NormFloat64() - 0.5) }, 4.5, 0.65},
	"cache hits":  {func(r *rand.Rand) float64 { return 1.25 * float64(min(1, r.IntN(5))) }, 3, 0.8},
}

func probingConfig() Config {
	c := DefaultConfig().WithProbing()
	c.MinLimit, c.InitialLimit, c.MaxLimit = 1, 1, 10_000
	return c
}

// newModel returns a backend with 40 workers and a service time of 200 ms, at 130 % of its capacity.
func newModel(t *testing.T, shape string, edges int) *model {
	m := &model{
		t: t, rand: testenv.Rand(uint64(edges)), limiter: New(probingConfig()), now: 1, reportAt: 1,
		workers: 40, service: 200, shape: shapes[shape], edges: make([]modelEdge, edges),
	}
	m.offer(1.3)
	return m
}

// offer sets the rate of arrivals to a multiple of the backend's present capacity.
func (m *model) offer(load float64) { m.rate = load * float64(m.workers) / m.service }

func (m *model) inFlight() int64 { return int64(len(m.running) + len(m.queue)) }

// An outcome describes a period as the backend and its clients see it.
type outcome struct {
	slowdown         float64 // the median latency divided by that without load
	busy             float64 // the fraction of the workers' time that was used
	refused, dropped float64 // fractions of the arrivals
	limit            float64 // the average limit divided by the number of workers
}

// run advances the model by the given number of seconds.
func (m *model) run(seconds float64) (o outcome) {
	var latencies []float64
	arrivals, end := 0.0, m.now+1000*seconds
	for arriveAt := m.now + m.rand.ExpFloat64()/m.rate; m.now < end; {
		for len(m.queue) > 0 && len(m.running) < m.workers {
			heap.Push(&m.running, finish{m.now + m.service*m.shape.draw(m.rand), m.queue[0]})
			m.queue = m.queue[1:]
		}
		next := min(arriveAt, end)
		if len(m.edges) > 0 {
			next = min(next, m.reportAt)
		}
		if len(m.running) > 0 {
			next = min(next, m.running[0].at)
		}
		limit, part := m.limiter.Limit(Millis(m.now)), (next-m.now)/(1000*seconds*float64(m.workers))
		o.busy, o.limit, m.now = o.busy+part*float64(len(m.running)), o.limit+part*float64(limit), next
		switch {
		case next == arriveAt:
			arrivals, arriveAt = arrivals+1, m.now+m.rand.ExpFloat64()/m.rate
			switch {
			case m.inFlight() >= limit:
				o.refused++
			case m.sheds && len(m.running) >= m.workers, m.rand.Float64() < m.errors:
				o.dropped++
				m.observe(m.now, true)
			default:
				m.queue = append(m.queue, m.now)
			}
		case len(m.running) > 0 && next == m.running[0].at:
			arrivedAt := heap.Pop(&m.running).(finish).arrivedAt
			latencies = append(latencies, m.now-arrivedAt)
			m.observe(arrivedAt, false)
		case next < end:
			m.report()
		}
	}
	unloaded := make([]float64, 1001)
	for i := range unloaded {
		unloaded[i] = m.service * m.shape.draw(m.rand)
	}
	o.slowdown, o.refused, o.dropped = median(latencies)/median(unloaded), o.refused/arrivals, o.dropped/arrivals
	return o
}

func median(all []float64) float64 {
	if len(all) == 0 {
		return 0
	}
	slices.Sort(all)
	return all[len(all)/2]
}

// observe records a request that has just finished.
func (m *model) observe(arrivedAt float64, dropped bool) {
	if len(m.edges) == 0 {
		m.limiter.Observe(Millis(m.now), Millis(m.now)-Millis(arrivedAt), m.inFlight()+1, dropped)
		return
	}
	e := &m.edges[m.rand.IntN(len(m.edges))]
	if e.samples.IsEmpty() {
		e.since = m.now
	}
	e.samples.Add(m.now-arrivedAt, 1, dropped)
	e.peak = max(e.peak, m.inFlight()+1)
}

// report delivers the samples of the next edge.
func (m *model) report() {
	e := &m.edges[m.reports%len(m.edges)]
	e.samples.Age = Millis(m.now - e.since)
	m.limiter.ObserveSamples(Millis(m.now), e.samples, e.peak)
	*e, m.reports, m.reportAt = modelEdge{}, m.reports+1, m.reportAt+float64(m.limiter.cfg.Heartbeat)/float64(len(m.edges))
}

// wantProtected lets the limit adapt for settle seconds. It then checks for the given number of
// seconds that the backend is busy and fast.
func (m *model) wantProtected(when string, settle, seconds float64) {
	m.t.Helper()
	m.run(settle)
	o := m.run(seconds)
	m.t.Logf("%s: %.2f", when, o)
	if o.slowdown >= m.shape.slowdown || o.busy < m.shape.busy {
		m.recordMiss("%s: %+.2v", when, o)
	}
}

// recordMiss notes that an outcome is out of its bounds. forEachModel judges the misses.
func (m *model) recordMiss(format string, args ...any) {
	m.misses = append(m.misses, fmt.Sprintf(format, args...))
}

// forEachModel runs test with each shape of service times, with slots and with 1 and 200 edges.
//
// With constant service times, any miss is a failure. Random service times mislead the estimator in up to one run of twenty,
// so a miss is a failure if it recurs with more than a quarter of 20 further seeds.
func forEachModel(t *testing.T, test func(*model)) {
	const repeats = 20
	for shape := range shapes {
		for _, edges := range []int{0, 1, 200} {
			t.Run(fmt.Sprintf("%s/%d edges", shape, edges), func(t *testing.T) {
				run := func(n uint64) (misses []string) {
					m := newModel(t, shape, edges)
					m.rand = testenv.Rand(1000*n + uint64(edges))
					test(m)
					return m.misses
				}
				misses, recurrences := run(0), 0
				if len(misses) == 0 {
					return
				}
				for n := range uint64(repeats) {
					recurrences += min(1, len(run(1+n)))
				}
				if shape == "constant" || recurrences > repeats/4 {
					t.Errorf("%d of %d further runs have missed too:\n%s", recurrences, repeats, strings.Join(misses, "\n"))
				}
			})
		}
	}
}

func TestProbingFollowsCapacity(t *testing.T) {
	forEachModel(t, func(m *model) {
		m.wantProtected("at the start", 30, 60)
		m.workers = 20
		m.wantProtected("with half the workers", 20, 60)
		m.workers = 40
		m.wantProtected("with all workers again", 20, 60)
		m.service = 400
		m.wantProtected("at half the speed", 20, 60)
		m.service = 200
		m.wantProtected("at full speed again", 20, 60)
		m.service = 2000
		m.wantProtected("at a tenth of the speed", 120, 300)
		m.service = 200
		m.wantProtected("at ten times that speed", 60, 60)
		m.workers = 80
		m.offer(1.3)
		m.wantProtected("with twice the workers", 20, 60)
		m.workers = 8
		m.wantProtected("with a tenth of those workers", 60, 120)
	})
}

func TestProbingStartsUnderOverload(t *testing.T) {
	for _, initial := range []int{1, 600} {
		forEachModel(t, func(m *model) {
			cfg := probingConfig()
			cfg.InitialLimit, cfg.MaxLimit = initial, 600
			m.limiter = New(cfg)
			for range 600 { // These requests have waited for three seconds already.
				m.queue = append(m.queue, m.now-3000)
			}
			m.wantProtected(fmt.Sprint("from a limit of ", initial), 60, 60)
		})
	}
}

func TestProbingLeavesAHealthyServiceAlone(t *testing.T) {
	forEachModel(t, func(m *model) {
		m.errors = 0.02
		for _, load := range []float64{0.05, 0.7} {
			m.offer(load)
			m.run(40)
			if o := m.run(600); o.refused > 0.002 {
				m.recordMiss("at a load of %v: %+.2v", load, o)
			}
		}
		m.service = 2000
		m.run(0.5)
		m.service = 200
		m.run(40)
		if o := m.run(10); o.refused > 0.002 {
			m.recordMiss("after a short stall: %+.2v", o)
		}
		m.offer(1e-9)
		m.run(600)
		m.offer(3)
		m.wantProtected("in a burst after an idle period", 15, 30)
	})
}

func TestProbingBacksOffFromDrops(t *testing.T) {
	forEachModel(t, func(m *model) {
		m.sheds = true
		m.offer(2) // Without a limit, half of the requests would be dropped.
		m.run(30)
		if o := m.run(120); o.dropped > 0.15 || o.busy < 0.8 {
			m.recordMiss("with a backend that sheds load: %+.2v", o)
		}
		m.errors = 1
		m.run(30)
		if limit := m.limiter.Estimate(); limit != 1 {
			m.recordMiss("the limit is %d while all requests are dropped", limit)
		}
		m.sheds, m.errors = false, 0
		m.wantProtected("after the outage", 60, 60)
	})
}

// A service that has become slower needs a probe, also if its traffic comes in short bursts.
func TestProbingFindsASlowerServiceBetweenPauses(t *testing.T) {
	m := newModel(t, "constant", 1)
	m.offer(0.6)
	m.run(60)
	m.service *= 3
	refused := 0.0
	for burst := range 100 {
		m.offer(0.6)
		if o := m.run(0.5); burst >= 50 {
			refused += o.refused / 50
		}
		m.offer(1e-9)
		m.run(2)
	}
	if refused > 0.2 {
		t.Errorf("%.0f %% of the requests were refused at 60 %% of the capacity", 100*refused)
	}
}

// A probe that keeps every request from starting, for example because permits fill the lower limit,
// ends by itself.
func TestProbeEndsWithoutSamples(t *testing.T) {
	m := newModel(t, "constant", 1)
	for m.limiter.Limit(Millis(m.now)) == m.limiter.Estimate() {
		m.run(0.1)
	}
	if limit := m.limiter.Limit(Millis(m.now) + 15_000); limit != m.limiter.Estimate() {
		t.Errorf("15 s after the start of a probe, the limit is %d and the estimate %d", limit, m.limiter.Estimate())
	}
}

// Whatever edges report, and however the clock and the configuration change, the limit stays within
// its bounds, and a replica can restore the state exactly.
func TestProbingStateIsRestorable(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		cfg, now := probingConfig(), Millis(1)
		l := New(cfg)
		counts, latencies := rapid.SampledFrom([]float64{0, 1, 3, 500, 500, 1e30}), rapid.SampledFrom([]float64{0, 10, 10, 20, 500, 1e30})
		for range 200 {
			switch rapid.IntRange(0, 40).Draw(t, "event") {
			case 20:
				now = rapid.SampledFrom([]Millis{1, 5000, clock.MaxInstant}).Draw(t, "clock")
			case 21:
				cfg = drawConfig(t)
				if rapid.IntRange(0, 4).Draw(t, "keeps probing") > 0 {
					cfg = cfg.WithProbing()
				}
				l.Reconfigure(cfg)
			default:
				now = min(now+rapid.SampledFrom([]Millis{0, 300, 1500, 7000, 1e6}).Draw(t, "pause"), clock.MaxInstant)
				n, latency := counts.Draw(t, "count"), latencies.Draw(t, "latency")
				sum := min(n*latency, maxSum)
				l.ObserveSamples(now, Samples{
					Latencies{n, sum, min(sum*latencies.Draw(t, "largest"), maxSum)}, min(sum*counts.Draw(t, "units"), maxSum),
					rapid.SampledFrom([]float64{0, 0, 0, 0, 5, 1e30}).Draw(t, "dropped"),
					rapid.SampledFrom([]Millis{0, 0, 1000, math.MaxInt32}).Draw(t, "age"),
				}, rapid.SampledFrom([]int64{0, 5, 1e12}).Draw(t, "in flight"))
			}
			restored, _, err := Decode(cfg, l.Append(nil))
			if limit := l.Limit(now); err != nil || restored.prober != l.prober || limit < int64(cfg.MinLimit) || limit > l.Estimate() {
				t.Fatalf("%+v has the limit %d, and is restored as %+v, %v", l, limit, restored, err)
			}
		}
	})
}
