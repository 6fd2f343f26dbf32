package bench

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	// envoyTimeout is the default timeout of Envoy's rate limit filter. A check that takes longer is late.
	envoyTimeout = 20 * time.Millisecond
	// A rate is timely if at most the fraction maxLate of its checks is late. Once the fraction overloadedLate is, no higher rate is
	// tried. A smaller fraction may come from one stall of the machine.
	maxLate, overloadedLate = 0.001, 0.05
	// maxOpenChecks bounds the checks in flight. The time that a further check waits counts towards its latency.
	maxOpenChecks = 512

	// inTime is the suffix of the row with a contender's highest timely rate.
	inTime = ", 99.9 % within 20 ms"
)

// timelyRates are the rates that are tried, in checks a second.
var timelyRates = []int{500, 1000, 2000, 4000, 6000, 8000, 12_000, 16_000, 24_000, 32_000, 48_000, 64_000}

// A rateSearch looks for the highest timely rate of one contender.
type rateSearch struct {
	*contender
	// sent and late count the checks at the present rate.
	sent, late   int
	highest      int
	isOverloaded bool
	notes        []string
}

// findTimelyRates adds a row to r for each implementation of Envoy's service. They take turns at each rate.
func (t *contest) findTimelyRates(ctx context.Context, c *Config, r *Report) error {
	var searches []*rateSearch
	for _, x := range t.contenders {
		if x.name == envoyChecks || x.name == ratelimitChecks {
			searches = append(searches, &rateSearch{contender: x})
		}
	}
	for _, rate := range timelyRates {
		active := slices.DeleteFunc(slices.Clone(searches), func(s *rateSearch) bool { return s.isOverloaded })
		for _, s := range slices.Repeat(active, c.Rounds) {
			if err := s.sendAtRate(ctx, rate, c.Duration); err != nil {
				return fmt.Errorf("%s at %d checks a second: %w", s.name, rate, err)
			}
		}
		for _, s := range active {
			s.judgeRate(rate)
		}
	}
	for _, s := range searches {
		note := strings.Join(s.notes, "; ")
		r.Rows = append(r.Rows, Row{Name: s.name + inTime, Value: float64(s.highest), Unit: "requests/s", Note: note})
	}
	return nil
}

// sendAtRate sends checks for the duration d as a Poisson process, and counts them. Each latency starts when its check is due, so that a
// stall counts for all the checks that it delays, which avoids coordinated omission.
func (s *rateSearch) sendAtRate(ctx context.Context, rate int, d time.Duration) error {
	keys, draw := s.traffic.names(), s.traffic.draws(rand.Uint64())
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(maxOpenChecks)
	var late atomic.Int64
	begin, meanGap := time.Now(), float64(time.Second)/float64(rate)
	for offset := time.Duration(0); offset < d; offset += time.Duration(rand.ExpFloat64() * meanGap) {
		due, route, key := begin.Add(offset), s.sent, keys[draw()]
		time.Sleep(time.Until(due))
		if ctx.Err() != nil {
			return cmp.Or(g.Wait(), ctx.Err())
		}
		s.sent++
		g.Go(func() error {
			err := s.check(ctx, route, key)
			isShed := status.Code(err) == codes.ResourceExhausted || status.Code(err) == codes.Unavailable
			if isShed || time.Since(due) > envoyTimeout {
				late.Add(1)
			}
			if isShed {
				return nil
			}
			return err
		})
	}
	err := g.Wait()
	s.late += int(late.Load())
	return err
}

// judgeRate records the outcome of the checks at one rate, and resets their counts.
func (s *rateSearch) judgeRate(rate int) {
	fraction := float64(s.late) / float64(s.sent)
	if fraction <= maxLate {
		s.highest = rate
	}
	s.notes = append(s.notes, fmt.Sprintf("%s: %s %%", rounded(float64(rate)), rounded(100*fraction)))
	s.sent, s.late, s.isOverloaded = 0, 0, fraction >= overloadedLate
}
