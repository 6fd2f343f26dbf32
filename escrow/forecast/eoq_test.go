package forecast

import (
	"encoding/binary"
	"hash/crc32"
	"math"
	"testing"
)

// The lease sizes match those of the ThrottleKit contract's learner.
func TestLearnerVectors(t *testing.T) {
	l := NewLearner(DefaultLearner(20, 1))
	for i, want := range []float64{
		2.718282, 3.837311, 4.862812, 5.841199, 6.789753, 7.716939, 8.627528, 9.524445, 10.409584, 11.284218, 12.149218, 13.005188,
	} {
		l.Observe(100)
		if math.Abs(l.Exact()-want) > 5e-7 || l.Size() != math.Round(want) {
			t.Errorf("after %d windows with a demand of 100: %.6f and %v, want %.6f", i+1, l.Exact(), l.Size(), want)
		}
	}
	for step, want := range map[float64]float64{1: 62.128827, log(1000): 62.595687} {
		cfg := DefaultLearner(20, 1)
		cfg.MaxSize, cfg.Step = 1000, step
		l := NewLearner(cfg)
		random, bits := mulberry(7), crc32.NewIEEE()
		for i := range 6400 {
			d := random.sample(100, 0.3)
			if first := []float64{72, 82, 133, 67, 64, 176, 152, 103, 152, 131, 130, 32}; i < len(first) && d != first[i] {
				t.Fatalf("demand %d of the trace is %v, want %v", i, d, first[i])
			}
			l.Observe(d)
			bits.Write(binary.BigEndian.AppendUint64(nil, math.Float64bits(l.logSize)))
		}
		if math.Abs(l.Exact()-want) > 5e-7 {
			t.Errorf("at the end of the trace with a first step of %v: %.6f, want %.6f", step, l.Exact(), want)
		}
		// The expected checksum comes from the same trace run in JavaScript.
		if got := bits.Sum32(); step == 1 && got != 0xd75a4b98 {
			t.Errorf("the logarithms of the sizes differ in some bit: %08x", got)
		}
	}
}

// TestFdlibm: exp and log are near those of package math, and differ where fdlibm does.
func TestFdlibm(t *testing.T) {
	for x := -700.5; x < 700; x += 0.37 {
		if got, want := exp(x), math.Exp(x); math.Abs(got-want) > 1e-15*want {
			t.Errorf("exp(%v) = %v, want %v", x, got, want)
		}
	}
	for x := 1.0; x < 1e9; x *= 1.01 {
		if got, want := log(x), math.Log(x); math.Abs(got-want) > 1e-15*max(want, 1) {
			t.Errorf("log(%v) = %v, want %v", x, got, want)
		}
	}
	if got := exp(math.Inf(-1)); got != 0 {
		t.Errorf("exp(-∞) = %v", got)
	}
	if got := log(14); got != 2.6390573296152584 {
		t.Errorf("log(14) = %x", got)
	}
}

// With accurate predictions, a Predictor soon follows them.
func TestPredictorVectors(t *testing.T) {
	cfg := DefaultLearner(20, 1)
	cfg.MaxSize = 1000
	p := &Predictor{Learner: NewLearner(cfg)}
	for i, step := range []struct{ demand, want float64 }{{100, 32}, {100, 63}, {100, 63}, {100, 63}, {400, 126}, {400, 126}} {
		if got := p.Size(step.demand); got != step.want {
			t.Errorf("window %d: size %v for a demand of %v, want %v", i+1, got, step.demand, step.want)
		}
		p.Observe(step.demand)
	}
}

// With predictions that are always wrong, a Predictor costs little more than its Learner alone.
func TestPredictorIgnoresBadPredictions(t *testing.T) {
	p, alone := &Predictor{Learner: NewLearner(DefaultLearner(20, 1))}, NewLearner(DefaultLearner(20, 1))
	cost, least := 0.0, 0.0
	for i := range 3000 {
		demand, predicted := 400.0, 4.0
		if i%2 == 0 {
			demand, predicted = 4, 400
		}
		cost += alone.cost(demand, p.Size(predicted))
		least += alone.cost(demand, alone.Size())
		p.Observe(demand)
		alone.Observe(demand)
	}
	if cost > 1.05*least {
		t.Errorf("cost %.0f, and %.0f without predictions", cost, least)
	}
}

func TestLearnerConfig(t *testing.T) {
	if err := DefaultLearner(20, 1).Validate(); err != nil {
		t.Error(err)
	}
	for name, bad := range map[string]func(*LearnerConfig){
		"order": func(c *LearnerConfig) { c.OrderCost = 0 }, "strand": func(c *LearnerConfig) { c.StrandCost = math.NaN() },
		"least": func(c *LearnerConfig) { c.MinSize = 0.5 },
		"most":  func(c *LearnerConfig) { c.MaxSize = 0 }, "first": func(c *LearnerConfig) { c.InitialSize = math.Inf(1) },
		"step": func(c *LearnerConfig) { c.Step = -1 },
	} {
		cfg := DefaultLearner(20, 1)
		bad(&cfg)
		if cfg.Validate() == nil {
			t.Errorf("a config with a bad %s is valid", name)
		}
	}
}

// mulberry draws the demand of the contract's traces.
type mulberry uint32

func (a *mulberry) float() float64 {
	*a += 0x6D2B79F5
	x := uint32(*a)
	t := (x ^ x>>15) * (1 | x)
	t = (t + (t^t>>7)*(61|t)) ^ t
	return float64(t^t>>14) / (1 << 32)
}

// sample draws about mean, with a deviation of cv·mean.
func (a *mulberry) sample(mean, cv float64) float64 {
	z := -6.0
	for range 12 {
		z += a.float()
	}
	return max(0, math.Floor(mean*(1+cv*z)+0.5))
}
