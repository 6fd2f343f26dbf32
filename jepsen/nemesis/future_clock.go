package nemesis

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/faulthook"
	"github.com/tkcoord/tkcoord/jepsen/host"
)

// startFutureClock lies to a majority about the date. Stop is the operator, who accepts that date by
// mistake and then recovers the cluster.
func startFutureClock(ctx context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
	nodes, err := majority().pick(ctx, c, rng)
	if err != nil {
		return Fault{}, err
	}
	const day = 24 * time.Hour
	by := between(rng, 30*day, 3650*day) // NB: further than the run lasts, so that no window comes twice
	f, err := skewClocks(c, rng, clockedNodes(nodes), func(f *faulthook.Faults) string {
		f.WallOffsetMS = by.Milliseconds()
		return fmt.Sprintf("%+d days", by/day)
	})
	if err != nil {
		return Fault{}, err
	}
	truth := f.Stop
	f.Duration, f.Stop = 0, func(ctx context.Context) error {
		err := awaitClock(ctx, c, time.Now().Add(by/2))
		err = errors.Join(err, truth(ctx))
		if err != nil {
			return err
		}
		return recoverLast(ctx, c, rng)
	}
	return f, nil
}

// followTime is how long the cluster clock may take to follow wall clocks that are ahead: an
// election, the alarm, and the operator's command.
const followTime = 20 * time.Second

// awaitClock accepts the jump of the wall clocks, and returns when the cluster clock shows at least a date.
func awaitClock(ctx context.Context, c *host.Cluster, date time.Time) error {
	ctx, cancel := context.WithTimeout(ctx, followTime)
	defer cancel()
	for {
		_, _ = c.RunCLI(ctx, "operator", "accept-clock", "--yes") // It fails until the alarm is raised.
		for _, n := range c.Nodes() {
			if s, err := n.Status(ctx); err == nil && s.ClockMs >= date.UnixMilli() {
				return nil
			}
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("the cluster clock does not follow a majority to %v: %w", date, ctx.Err())
		case <-time.After(250 * time.Millisecond):
		}
	}
}

// recoverLast stops the nodes one by one, and makes a cluster of the last one.
func recoverLast(ctx context.Context, c *host.Cluster, rng *rand.Rand) error {
	nodes := shuffled(c, rng)
	for _, n := range nodes {
		if err := stopNode(ctx, n); err != nil {
			return err
		}
	}
	return recoverFrom(ctx, c, nodes[len(nodes)-1])
}
