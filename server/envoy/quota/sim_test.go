package quota

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

var (
	long  = flag.Bool("long", false, "also build the mutants")
	seeds = flag.Int("seeds", 30, "runs of TestFaults")
)

// G7 holds when messages are delayed or lost, and when streams, Envoys, nodes and leaders fail.
func TestFaults(t *testing.T) {
	for seed := range testenv.Seeds(*seeds) {
		length := []time.Duration{3 * time.Second, 10 * time.Second, time.Minute}[seed%3]
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			inWorld(t, 100*int(length.Seconds()), length, func(t *testing.T, w *world) {
				w.seed = seed
				r := rand.New(rand.NewPCG(seed, 0))
				for range 2 + r.IntN(4) {
					w.envoy(100 * r.Float64())
					w.run(time.Duration(r.Int64N(2e9)))
				}
				kinds := 3 + 5*r.IntN(2) // Some runs lose no tokens, so that lost tokens cannot hide an overshoot.
				for time.Since(w.begin) < 5*time.Minute {
					w.fault(r, r.IntN(kinds))
					w.run(time.Duration(r.Int64N(6e9)))
				}
				if used := w.used(1); used < 30 {
					t.Errorf("only %.0f %% were used", used)
				}
			})
		})
	}
}

func (w *world) fault(r *rand.Rand, kind int) {
	e := w.envoys[r.IntN(len(w.envoys))]
	longest := 12 * time.Second
	if w.length >= 30*time.Second {
		longest = 2 * time.Second // TCP would end the stream after a longer delay.
	}
	switch kind {
	case 0:
		w.do(func() { e.setRate(1 + 150*r.Float64()) })
	case 1:
		w.do(func() { e.delay = time.Duration(r.Int64N(int64(longest))) })
	case 2, 3:
		w.do(func() { e.delay = DefaultConfig().DeliveryDelay })
	case 4:
		w.do(func() { e.link.cut(); e.node = r.IntN(len(w.nodes)) })
	case 5:
		w.restart(e.node)
	case 6:
		w.cluster.LoseLeader(time.Duration(r.Int64N(3e9)))
	case 7: // The Envoy restarts.
		w.do(func() {
			e.advance()
			e.link.cut()
			e.exists, e.allowed, e.denied, e.expires, e.link = false, 0, 0, time.Time{}, w.nodes[e.node].connect(e)
			e.setRate(e.rate)
		})
	}
}

func TestMutants(t *testing.T) {
	if !*long {
		t.Skip("builds this package three times; run it with -long")
	}
	for name, verdict := range map[mutant.Name]string{
		mutant.BucketResent: "G7 volume", mutant.SettleEarly: "G7 volume", mutant.TTLRoundedUp: "G7 time",
	} {
		out, _ := exec.CommandContext(t.Context(), "go", "test", "-tags", "mutants", "-vet=off", "-run", "TestFaults", "-seeds", "90",
			"-ldflags", "-X github.com/tkcoord/tkcoord/internal/mutant.active="+string(name)).CombinedOutput()
		n := strings.Count(string(out), verdict)
		t.Logf("%s: %s fails in %d windows", name, verdict, n)
		if n == 0 {
			t.Errorf("%s was not found:\n%s", name, out)
		}
	}
}

// TestUse measures the admitted requests as a percentage of those that could have been admitted,
// with random arrival times.
func TestUse(t *testing.T) {
	const s = time.Second
	two, ten := []float64{300, 100}, []float64{140, 70, 45, 35, 28, 22, 18, 16, 14, 12}
	for _, c := range []struct {
		name   string
		limit  int
		length time.Duration
		rates  []float64
		swap   time.Duration // how often the two Envoys swap their rates
		want   float64
	}{
		{"twice the limit", 2000, 10 * s, two, 0, 99.5},
		{"20 times the limit", 200, 10 * s, two, 0, 99.5},
		{"a tenth over the limit", 3600, 10 * s, two, 0, 98.5},
		{"at the limit", 4000, 10 * s, two, 0, 97},
		{"a tenth below the limit", 4400, 10 * s, two, 0, 98.5},
		{"half the limit", 8000, 10 * s, two, 0, 99},
		{"a limit far away", 1_000_000, 10 * s, two, 0, 99},
		{"ten at twice the limit", 2000, 10 * s, ten, 0, 99},
		{"ten at half the limit", 8000, 10 * s, ten, 0, 99},
		{"fifty at twice the limit", 10_000, 10 * s, slices.Repeat(ten, 5), 0, 99},
		{"a minute at twice the limit", 12_000, 60 * s, two, 0, 99},
		{"a minute at half the limit", 48_000, 60 * s, two, 0, 99},
		{"an hour with few requests", 1000, 3600 * s, []float64{0.3, 0.1}, 0, 97},
		{"2 s", 400, 2 * s, two, 0, 90},
		{"moving demand", 5000, 10 * s, []float64{900, 30}, 7 * s, 75},
		{"moving demand in 30 s", 4500, 30 * s, []float64{150, 50}, 9 * s, 80},
	} {
		t.Run(c.name, func(t *testing.T) {
			inWorld(t, c.limit, c.length, func(t *testing.T, w *world) {
				for _, rate := range c.rates {
					w.run(3300 * time.Millisecond / time.Duration(len(c.rates)))
					w.envoy(rate)
				}
				for i := 1; c.swap > 0 && time.Since(w.begin) < 300*s; i++ {
					w.run(c.swap)
					w.do(func() { w.envoys[0].setRate(c.rates[i%2]); w.envoys[1].setRate(c.rates[1-i%2]) })
				}
				w.run(max(300*s, 2*c.length) - time.Since(w.begin))
				used, each := w.used(1+int(20*s/c.length)), float64(w.messages)/float64(len(c.rates))/time.Since(w.begin).Seconds()
				t.Logf("%.1f %% used, %.2f messages a second to each Envoy, %d entries", used, each, w.cluster.Index())
				if used < c.want || each > 2 {
					t.Errorf("want %v %% with at most 2 messages a second", c.want)
				}
			})
		})
	}
}
