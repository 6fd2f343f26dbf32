// Package upgrade tests rolling upgrades. It upgrades a running cluster node by node to a build
// with an artificial next log format, rolls it back, upgrades it again, and raises the cluster
// version. Meanwhile edges admit requests and count them.
//
// This package is not a stable API.
package upgrade

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/jepsen/host"
)

// Mutant names the bug of package mutant that the test must find in the next build.
const Mutant = "rule-everywhere"

// Options configure an upgrade test.
type Options struct {
	Dir         string   // for what the nodes write
	This, Next  string   // the two builds
	Env         []string // added to the environment of the nodes
	Out         io.Writer
	StepTimeout time.Duration // for one node to be replaced and ready again
}

// A run is one cluster on its way.
type run struct {
	Options
	cluster        *host.Cluster
	clusterVersion uint32 // as bootstrapped
}

// Run does it, and reports everything that was wrong: replicas that differ, a limit
// that was exceeded, a use that was forgotten, an old build that was let in.
func Run(ctx context.Context, o Options) error {
	if err := underLoad(ctx, o, 0, (*run).runSteps); err != nil {
		return err
	}
	o.Dir = filepath.Join(o.Dir, "unattended")
	return underLoad(ctx, o, time.Second, (*run).unattended, "eu")
}

// underLoad takes a new cluster one way. It raises its cluster version by itself after a delay, or never for 0.
// If it has regions they follow it, and the edges are those of the last one.
func underLoad(ctx context.Context, o Options, delay time.Duration, way func(*run, context.Context) error, regions ...string) (err error) {
	file := filepath.Join(o.Dir, "policies.yaml")
	if err := errors.Join(os.MkdirAll(o.Dir, 0o755), os.WriteFile(file, policies, 0o644)); err != nil {
		return err
	}
	cfg := host.DefaultConfig()
	cfg.Dir, cfg.RunID, cfg.Binary, cfg.Policies = o.Dir, host.NewRunID(), o.This, file
	cfg.Log, cfg.Regions, cfg.NoFaultHooks, cfg.Env = slog.New(slog.DiscardHandler), regions, true, o.Env
	// Snapshots are taken all the time, so that each build starts from those of the
	// other.
	cfg.Flags = []string{
		"--snapshot-threshold=200", "--trailing-logs=100", "--snapshot-interval=1s", "--digest-every=0",
		"--raise-cluster-version-after=" + delay.String(),
	}
	root, err := host.Open(cfg)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, root.Close()) }()
	if err := root.Start(ctx); err != nil {
		return err
	}
	l, err := startLoad(ctx, root.WithRegions()[len(regions)], 3)
	if err != nil {
		return err
	}
	r := &run{Options: o}
	for _, r.cluster = range root.WithRegions() {
		err = errors.Join(err, way(r, ctx), l.serves(ctx, "after "+r.cluster.Name()))
	}
	r.cluster = root // Only the root counts all usage: a region forwards checks to it.
	r.StepTimeout += homeReportDelay
	return errors.Join(err, l.end(), r.compareUsage(ctx, l))
}

// runSteps is what happens to the cluster.
func (r *run) runSteps(ctx context.Context) error {
	status, err := r.cluster.Nodes()[0].Status(ctx)
	if err != nil {
		return err
	}
	r.clusterVersion = status.ClusterVersion
	for _, step := range []struct{ says, binary string }{{"forward", r.Next}, {"back", r.This}, {"forward again", r.Next}} {
		if err := r.replaceAll(ctx, step.says, step.binary); err != nil {
			return fmt.Errorf("%s: %w", step.says, err)
		}
	}
	if err := r.raise(ctx); err != nil {
		return fmt.Errorf("raise the cluster version: %w", err)
	}
	if err := r.refused(ctx); err != nil {
		return fmt.Errorf("the old build after the raise: %w", err)
	}
	return r.equal(ctx)
}

// unattended is an upgrade that waits for nothing but each node to be ready, and raises no cluster version.
func (r *run) unattended(ctx context.Context) error {
	before, err := r.cluster.Nodes()[0].Status(ctx)
	if err != nil {
		return err
	}
	for _, n := range r.cluster.Nodes() {
		if err := r.replace(ctx, n, r.Next); err != nil {
			return err
		}
	}
	if err := r.admin(ctx, func(ctx context.Context, c tkcoordv1.AdminClient) error {
		now, err := c.Status(ctx, &tkcoordv1.StatusRequest{})
		if err == nil && now.ClusterVersion != before.ClusterVersion+1 {
			err = fmt.Errorf("the cluster version is %d, and was to rise by itself", now.ClusterVersion)
		}
		return err
	}); err != nil {
		return err
	}
	fmt.Fprintf(r.Out, "unattended: the cluster version of %s rose by itself\n", r.cluster.Name())
	return r.equal(ctx)
}

// replaceAll gives each node another program in turn, and compares the replicas while
// they run different ones.
func (r *run) replaceAll(ctx context.Context, says, binary string) error {
	begin := time.Now()
	for _, n := range r.cluster.Nodes() {
		if err := r.replace(ctx, n, binary); err != nil {
			return err
		}
		if err := r.equal(ctx); err != nil {
			return fmt.Errorf("after %s: %w", n.Name(), err)
		}
	}
	fmt.Fprintf(r.Out, "%s: three nodes in %v, all replicas equal\n", says, time.Since(begin).Round(time.Millisecond))
	return nil
}

func (r *run) replace(ctx context.Context, n *host.Node, binary string) error {
	ctx, cancel := context.WithTimeout(ctx, r.StepTimeout)
	defer cancel()
	n.SetBinary(binary)
	if err := n.Stop(ctx); err != nil {
		return err
	}
	return n.EnsureRunning(ctx)
}

// admin calls f with the endpoint of a node until it works or the step's time is over: a
// new leader is not there at once.
func (r *run) admin(ctx context.Context, f func(context.Context, tkcoordv1.AdminClient) error) error {
	ctx, cancel := context.WithTimeout(ctx, r.StepTimeout)
	defer cancel()
	for {
		conn, err := r.cluster.Nodes()[0].Conn()
		if err != nil {
			return err
		}
		err = f(ctx, tkcoordv1.NewAdminClient(conn))
		if err == nil {
			return nil
		}
		select {
		case <-ctx.Done():
			return err
		case <-time.After(100 * time.Millisecond):
		}
	}
}

// equal compares the replicas. In the next build the comparison also tries the
// command that only the next format has.
func (r *run) equal(ctx context.Context) error {
	var d *tkcoordv1.DigestResponse
	err := r.admin(ctx, func(ctx context.Context, c tkcoordv1.AdminClient) (err error) {
		d, err = c.Digest(ctx, &tkcoordv1.DigestRequest{})
		for _, n := range d.GetNodes() {
			if n.Digest == "" {
				err = errors.Join(err, fmt.Errorf("%s has no digest: %s", n.NodeId, n.Error))
			}
		}
		return err
	})
	if err == nil && !d.Equal {
		err = fmt.Errorf("the replicas differ at index %d: %v", d.Index, d.Nodes)
	}
	return err
}

// raise raises the cluster version by one.
func (r *run) raise(ctx context.Context) error {
	var clusterVersion uint32
	err := r.admin(ctx, func(ctx context.Context, c tkcoordv1.AdminClient) error {
		res, err := c.RaiseClusterVersion(ctx, &tkcoordv1.RaiseClusterVersionRequest{})
		clusterVersion = res.GetClusterVersion()
		return err
	})
	if err == nil && clusterVersion != r.clusterVersion+1 {
		err = fmt.Errorf("it is %d, want %d", clusterVersion, r.clusterVersion+1)
	}
	if err == nil {
		fmt.Fprintf(r.Out, "raised: from cluster version %d to %d\n", r.clusterVersion, clusterVersion)
	}
	return errors.Join(err, r.equal(ctx))
}

// refused starts the old build on a data directory that has gone on.
func (r *run) refused(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, r.StepTimeout)
	defer cancel()
	nodes := r.cluster.Nodes()
	n := nodes[len(nodes)-1]
	n.SetBinary(r.This)
	if err := errors.Join(n.Stop(ctx), n.Start()); err != nil {
		return err
	}
	if err := n.Wait(ctx); err != nil {
		return fmt.Errorf("it runs: %w", err)
	}
	said, err := os.ReadFile(filepath.Join(r.Dir, n.Name(), "output.log"))
	if err != nil {
		return err
	}
	lines := strings.Split(strings.TrimSpace(string(said)), "\n")
	last := lines[len(lines)-1]
	if !strings.Contains(last, "upgrade this node") {
		return fmt.Errorf("it ended with %q", last)
	}
	fmt.Fprintf(r.Out, "refused: %s\n", last)
	n.SetBinary(r.Next)
	return n.EnsureRunning(ctx)
}

// homeReportDelay is after how long a home region reports what it has admitted to the root.
const homeReportDelay = time.Minute

// compareUsage compares what edges admitted with what the cluster, which is a root, counts.
func (r *run) compareUsage(ctx context.Context, l *load) error {
	return r.admin(ctx, func(ctx context.Context, _ tkcoordv1.AdminClient) error {
		var used, overshoot int64
		clusters := r.cluster.WithRegions()
		for i, c := range clusters {
			conn, err := c.Nodes()[0].Conn()
			if err != nil {
				return err
			}
			res, err := tkcoordv1.NewAdminClient(conn).GetPolicies(ctx, &tkcoordv1.GetPoliciesRequest{Names: []string{policyName}})
			if err != nil {
				return err
			}
			k := res.Policies[0].Counters
			overshoot = max(overshoot, k.WorstOvershoot)
			switch {
			case len(clusters) == 1:
				used = k.UsedTotal
			case i == 0: // A region need not report its usage, so count all that the root has given out...
				used = k.LiveOutstanding
			default: // ...except for what the region holds and has not used.
				used -= k.LiveCapacity - k.LiveUsed
			}
		}
		if err := l.judge(used, overshoot); err != nil {
			return err
		}
		fmt.Fprintf(r.Out, "admitted: %d, all of them counted, no limit exceeded\n", used)
		return nil
	})
}
