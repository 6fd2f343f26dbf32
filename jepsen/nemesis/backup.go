package nemesis

import (
	"context"
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/policy"
)

// startRestore saves a backup while the cluster serves, and later crashes the nodes. Stop is
// the operator, who has lost all disks.
func startRestore(ctx context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
	policies, err := c.Policies()
	if err != nil {
		return Fault{}, err
	}
	backup := filepath.Join(c.Config().Dir, "backup.snap")
	if _, err := c.RunCLI(ctx, "snapshot", "save", backup, "--overwrite"); err != nil {
		return Fault{}, err
	}
	wait := untilAged(policies, clock.Millis(time.Now().UnixMilli()))
	if wait > 0 {
		wait += between(rng, 500*time.Millisecond, 1500*time.Millisecond) // so that some of the new window is spent
	}
	select {
	case <-time.After(wait):
	case <-ctx.Done():
		return Fault{}, ctx.Err()
	}
	return Fault{
		Targets: names(c.Nodes()), Duration: between(rng, 0, elections(c, 1)),
		Stop: func(ctx context.Context) error { return restoreBackup(ctx, c, rng, backup) },
	}, killAll(processes(c.Nodes(), ofNode))
}

// mostAge bounds how old a backup gets.
const mostAge clock.Millis = 6000

// untilAged returns after what time a backup of now is worst: when the longest window has just
// ended of those that can be waited for. What is granted from then on the backup does not know,
// and a cluster that is made of it begins within the same window. It is 0 without windows.
func untilAged(policies []policy.Policy, now clock.Millis) time.Duration {
	longest, until := clock.Millis(0), now
	for _, p := range policies {
		if c := p.Cadence; c.Kind == escrow.Fixed && c.Period > longest && c.Period <= mostAge {
			longest, until = c.Period, c.At(now).End
		}
	}
	return time.Duration(until-now) * time.Millisecond
}

// restoreBackup makes a cluster of a backup on an empty disk.
func restoreBackup(ctx context.Context, c *host.Cluster, rng *rand.Rand, backup string) error {
	newest, err := newestLog(ctx, c)
	if err != nil {
		return err
	}
	// What the lost cluster had acknowledged is for the verdict, and for nobody else.
	if err := errors.Join(newest.PreserveLog(), newest.PreserveBackup(backup)); err != nil {
		return err
	}
	for _, n := range c.Nodes() {
		if err := os.RemoveAll(n.DataDir); err != nil {
			return err
		}
	}
	if c.Config().NewPeriods { // NB: see R2 in docs/guarantees.md
		select {
		case <-time.After(c.Config().MaxLease):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	first := shuffled(c, rng)[0]
	// NB: with --force, as in recoverFrom.
	return beginGeneration(ctx, c, first, "snapshot", "restore", backup, "--data", first.DataDir, "--node-id", first.Name(),
		"--choose", "safety",
		"--yes", "--force")
}
