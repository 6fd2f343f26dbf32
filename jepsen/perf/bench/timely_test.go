package bench

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

// One service decides up to 5,000 checks a second. The other has no such bound, but stalls for 50 ms in every second, which a
// closed-loop caller would count as a single late check.
func TestTimelyRates(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var services contest
		busy, begin := make(chan struct{}, 1), time.Now()
		services.add(envoyChecks, 1, nil, func(context.Context, int, string) error {
			busy <- struct{}{}
			time.Sleep(200 * time.Microsecond)
			<-busy
			return nil
		})
		services.add(ratelimitChecks, 1, nil, func(context.Context, int, string) error {
			time.Sleep(50*time.Millisecond - time.Since(begin)%time.Second)
			return nil
		})
		var r Report
		err := services.findTimelyRates(t.Context(), &Config{Rounds: 2, Duration: time.Second}, &r)
		if err != nil || r.Rows[0].Value != 4000 || r.Rows[1].Value != 0 {
			t.Errorf("got %+v and %v, want the rates 4000 and 0", r.Rows, err)
		}
	})
}
