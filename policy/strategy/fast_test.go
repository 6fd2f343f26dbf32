package strategy

import "testing"

// gcra admits its burst at once and then its rate, however high the rate is. Above 8,192 units per
// ms, an earlier version denied small bursts forever, and gave large ones half of their rate.
func TestFastGCRA(t *testing.T) {
	const begin, ms = 1_766_000_000_000, 20
	for _, rate := range []float64{4000, 4096, 4097, 5000, 8191, 8193, 10_000, 1e6, 1e15} { // per ms
		for _, burst := range []float64{1, 2, 10, 1000, 3 * rate} {
			g, err := New(Params{Name: GCRA, Limit: rate, Period: 1, Burst: burst})
			if err != nil {
				t.Fatal(err)
			}
			var s State
			admitted, size := 0.0, max(1, burst/10)
			for now := int64(begin); now < begin+ms; now++ {
				for g.Check(&s, now, size).Allowed {
					admitted += size
				}
				if d := g.Check(&s, now, size); d.Limit != int64(burst) || d.RetryAfter != 1 || d.ResetAt <= now {
					t.Fatalf("%v per ms, burst %v: a denial is %+v", rate, burst, d)
				}
			}
			want := burst + (ms-1)*min(rate, burst)
			if admitted > want || admitted < want-ms*size {
				t.Errorf("%v per ms, burst %v: admitted %v in %d ms, want %v", rate, burst, admitted, ms, want)
			}
			if g.Name() != GCRA || g.Window() != 1 {
				t.Errorf("%v per ms is %s in windows of %v ms", rate, g.Name(), g.Window())
			}
		}
	}
}
