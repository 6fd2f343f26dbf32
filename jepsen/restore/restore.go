// Package restore tests continuous backups at the customer. Customers buy, spend and change their plans, and keep their own books.
// The test destroys all data directories, restores the cluster as docs/operators/standalone.md and recovery.md say, and compares
// each customer's balance, usage, plan and period with the books. It also cuts the power of the backup disk if it can.
//
// This package is not a stable API.
package restore

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/jepsen/host"
)

// Options configure a test.
type Options struct {
	// Dir is for what the nodes write, and Binary is the path of tkcoord.
	Dir, Binary string
	// CutsPower puts the backups on a disk of their own, whose power is cut. It needs host.CanCutPower.
	CutsPower bool
	// Rounds is how often each cluster is lost.
	Rounds int
	Seed   uint64
	Out    io.Writer
}

const (
	customers = 16
	// maxLoss is how long before the loss an operation must have been acknowledged to be certain to survive. It leaves a busy machine
	// two seconds beyond the interval of the backups.
	maxLoss = 3 * time.Second
	// loadTime exceeds maxLoss, so that each round shows operations that must survive.
	loadTime = 5 * time.Second
	// roundTimeout bounds one round.
	roundTimeout = 2 * time.Minute
)

// Run tests a standalone node, and then three nodes that share a directory. It reports everything that was wrong.
func Run(ctx context.Context, o Options) error {
	for _, nodes := range []int{1, 3} {
		if err := runCluster(ctx, o, nodes); err != nil {
			return fmt.Errorf("%s: %w", describeCluster(nodes), err)
		}
	}
	return nil
}

func describeCluster(nodes int) string {
	if nodes == 1 {
		return "a standalone node"
	}
	return fmt.Sprintf("%d nodes", nodes)
}

// A run is the test of one cluster.
type run struct {
	Options
	cluster *host.Cluster
	backups string
	// disk is nil unless Options.CutsPower is true.
	disk      *host.Disk
	customers []*customer
}

func runCluster(ctx context.Context, o Options, nodes int) (err error) {
	cfg := host.DefaultConfig()
	cfg.Dir, cfg.RunID, cfg.Binary, cfg.NoFaultHooks = filepath.Join(o.Dir, fmt.Sprint("nodes-", nodes)), host.NewRunID(), o.Binary, true
	cfg.Nodes, cfg.Standalone, cfg.API, cfg.Policies = nodes, nodes == 1, true, filepath.Join(cfg.Dir, "policies.yaml")
	if err := errors.Join(os.MkdirAll(cfg.Dir, 0o755), os.WriteFile(cfg.Policies, []byte(policies), 0o644)); err != nil {
		return err
	}
	r := &run{Options: o, backups: filepath.Join(cfg.Dir, "backups")}
	if o.CutsPower {
		r.disk, err = host.OpenDisk(cfg.RunID, "backups", cfg.Dir)
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, r.disk.Close()) }()
		r.backups = filepath.Join(r.disk.Dir(), "backups")
	}
	cfg.Flags = []string{"--backup-dir=" + r.backups}
	r.cluster, err = host.Open(cfg)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, r.cluster.Close()) }()
	if err := r.cluster.Start(ctx); err != nil {
		return err
	}
	for i := range customers {
		r.customers = append(r.customers, newCustomer(i, o.Seed, r.cluster.APIURLs()))
	}
	for round := range o.Rounds {
		if err := r.runRound(ctx); err != nil {
			return fmt.Errorf("round %d: %w", round+1, err)
		}
	}
	if exits := r.cluster.UnexpectedExits(); len(exits) > 0 {
		return fmt.Errorf("nodes have ended by themselves: %v", exits)
	}
	return nil
}

// runRound loses the cluster under load, restores it, and compares it with the books.
func (r *run) runRound(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, roundTimeout)
	defer cancel()
	shopping, stop := context.WithCancel(ctx)
	defer stop()
	var load errgroup.Group
	for _, c := range r.customers {
		load.Go(func() error { return c.shop(shopping) })
	}
	err := r.disturbBackups(ctx)
	lostAt := time.Now()
	if err == nil {
		err = r.loseCluster()
	}
	stop()
	if err := errors.Join(err, load.Wait()); err != nil {
		return err
	}
	if err := r.restore(ctx); err != nil {
		return err
	}
	return r.compare(ctx, lostAt)
}

// disturbBackups cuts the power of the backup disk while the nodes run, and returns when they have written backups again for loadTime.
func (r *run) disturbBackups(ctx context.Context) error {
	if r.disk != nil {
		if err := errors.Join(sleep(ctx, 1500*time.Millisecond), r.disk.CutPower()); err != nil {
			return err
		}
	}
	for upToDate := time.Duration(0); upToDate < loadTime; {
		const step = 100 * time.Millisecond
		if err := sleep(ctx, step); err != nil {
			return fmt.Errorf("the backups have not recovered: %w", err)
		}
		upToDate += step
		if slices.ContainsFunc(r.cluster.Nodes(), func(n *host.Node) bool { return reportsFailedBackups(ctx, n) }) {
			upToDate = 0
		}
	}
	return nil
}

func reportsFailedBackups(ctx context.Context, n *host.Node) bool {
	status, err := n.Status(ctx)
	return err != nil || slices.ContainsFunc(status.Conditions, func(c *tkcoordv1.Condition) bool {
		return c.Cause == string(health.BackupFailed) || c.Cause == string(health.RolledBack)
	})
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// loseCluster ends the nodes and the backup disk as a power failure does, and then destroys the data directories.
func (r *run) loseCluster() error {
	var kills errgroup.Group
	for _, n := range r.cluster.Nodes() {
		kills.Go(func() error { return errors.Join(n.Kill(), os.RemoveAll(n.DataDir)) })
	}
	err := kills.Wait()
	if r.disk != nil {
		err = errors.Join(err, r.disk.CutPower())
	}
	return err
}

func (r *run) restore(ctx context.Context) error {
	first := r.cluster.Nodes()[0]
	// NB: --force is needed because relays of the harness answer at the addresses of dead nodes.
	command := []string{"snapshot", "restore", r.backups, "--data", first.DataDir, "--yes", "--force"}
	if !r.cluster.Config().Standalone {
		command = append(command, "--node-id", first.Name(), "--choose", "service")
	}
	if _, err := first.RunCLI(ctx, command...); err != nil {
		return err
	}
	for _, n := range r.cluster.Nodes() {
		if err := n.Start(); err != nil {
			return err
		}
	}
	return r.cluster.AwaitServing(ctx)
}

// compare checks the restored cluster against the books of all customers, and reports what was lost.
func (r *run) compare(ctx context.Context, lostAt time.Time) error {
	var errs []error
	var total outcome
	for _, c := range r.customers {
		o, err := c.reconcile(ctx, lostAt)
		errs = append(errs, err)
		total = outcome{total.kept + o.kept, total.lost + o.lost, max(total.longestLoss, o.longestLoss)}
	}
	if err := errors.Join(errs...); err != nil {
		return err
	}
	_, err := fmt.Fprintf(r.Out, "%s: all %d customers match their books; %d operations were restored, and %d of the last %v were lost\n",
		describeCluster(len(r.cluster.Nodes())), customers, total.kept, total.lost, total.longestLoss.Round(time.Millisecond))
	return err
}
