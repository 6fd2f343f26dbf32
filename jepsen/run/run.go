package run

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/nemesis"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
	"github.com/tkcoord/tkcoord/jepsen/report"
	"github.com/tkcoord/tkcoord/jepsen/workload"
	"github.com/tkcoord/tkcoord/policy"
)

// slewPPM is how fast the cluster clock follows wall clocks, tkcoord's default.
const slewPPM = 500

// Bounds of the phases without traffic.
const (
	bootTime   = 60 * time.Second
	stopTime   = 30 * time.Second
	leaderTime = 15 * time.Second
)

// A runner is one run under way.
type runner struct {
	Options
	s        Scenario
	workload workload.Workload
	meta     check.Meta
	cluster  *host.Cluster
	timeline *nemesis.Timeline
	archive  *raftlog.Archive
	final    *history.Writer // record of the run's own exchanges
	say      *progress
	regions  []*runner
}

// Run carries out a scenario and returns the verdict on it. An error means that
// there is none: the run could not be done.
func Run(ctx context.Context, s Scenario, o Options) (_ report.Result, err error) {
	if err := errors.Join(s.Validate(), o.prepare()); err != nil {
		return report.Result{}, err
	}
	r := &runner{Options: o, s: s, say: newProgress(o.Progress)}
	if err := r.open(); err != nil {
		return report.Result{}, errors.Join(err, r.close())
	}
	err = r.phases(ctx)
	if ctx.Err() != nil { // The other errors follow from this one.
		err = fmt.Errorf("interrupted before its verdict: %w", ctx.Err())
	}
	err = errors.Join(err, r.close())
	if err != nil {
		return report.Result{}, fmt.Errorf("run %s: %w; see %s", s.Name, err, r.Dir)
	}
	if r.meta.Plan == nil {
		err = r.each((*runner).collect)
	}
	if err := errors.Join(err, r.describe()); err != nil {
		return report.Result{}, err
	}
	r.say.linef("check", "judging")
	res, err := Check(r.Dir)
	if err != nil {
		return res, err
	}
	if res.OK && !r.KeepData {
		err = r.each((*runner).dropData)
	}
	return res, err
}

// Check judges the directory of a run and writes its report.
func Check(dir string) (report.Result, error) {
	x, err := check.Load(dir)
	if err != nil {
		return report.Result{}, fmt.Errorf("load %s: %w", dir, err)
	}
	return report.Write(dir, x, check.Judge(x))
}

// open makes everything but starts nothing.
func (r *runner) open() (err error) {
	r.workload, err = r.s.findWorkload()
	if err != nil {
		return err
	}
	r.meta = check.Meta{
		Name: r.s.Name, Seed: r.s.Seed, Version: r.Version, Mutant: r.Mutant, Started: time.Now().UTC(),
		Command:  r.Command + " " + strings.Join(r.s.Flags(), " "),
		Workload: r.s.Subject(), Nemeses: r.s.Nemeses, Need: r.s.needs(r.workload), Linear: []string{workload.CellPolicy},
		Setup: map[string]string{},
	}
	if r.workload.BlackBox != nil {
		r.meta.Plan = new(r.workload.Plan(r.s.Time))
		r.meta.Excused = []string{edgeOutageError}
	}
	if r.workload.Public != nil {
		r.meta.UserPolicies = r.workload.Public.UserPolicies
	}
	for _, name := range r.s.Nemeses {
		n, _ := nemesis.Find(name) // Validate found it
		r.meta.Excused = append(r.meta.Excused, n.ExpectedErrors...)
	}
	if err := os.Mkdir(r.path(check.ClientsDir), 0o755); err != nil {
		return err
	}
	policies := r.path("policies.yaml")
	if err := os.WriteFile(policies, policy.Format(r.workload.Policies), 0o644); err != nil {
		return err
	}
	r.timeline, err = nemesis.CreateTimeline(r.path(check.EventsFile))
	if err != nil {
		return err
	}
	if err := r.openCluster(policies); err != nil {
		return err
	}
	r.addRegions()
	return r.each((*runner).openRecords)
}

// openRecords prepares what is kept of one cluster.
func (r *runner) openRecords() (err error) {
	for i, n := range r.cluster.Nodes() {
		r.meta.Nodes = append(r.meta.Nodes, n.Name())
		if r.s.Compact && i > 0 { // n1 keeps all that it was sent entry by entry
			flags := []string{"--snapshot-threshold=200", "--snapshot-interval=500ms"}
			if r.s.truncatesLogs() {
				flags = append(flags, "--trailing-logs=50")
			}
			n.SetFlags(flags...)
		}
	}
	r.archive, err = raftlog.NewArchive(r.path(r.cluster.Prefix() + check.SnapshotsDir))
	if err != nil {
		return err
	}
	name := r.cluster.Prefix() + "final"
	r.final, err = history.Create(filepath.Join(r.path(check.ClientsDir), history.FileName(name)),
		history.Header{Client: name, Role: history.RoleDirect, Edge: "final"})
	return err
}

func (r *runner) path(name string) string { return filepath.Join(r.Dir, name) }

func (r *runner) openCluster(policies string) (err error) {
	cfg := host.DefaultConfig()
	cfg.Dir, cfg.RunID, cfg.Binary, cfg.Seed = r.path(check.HostsDir), host.NewRunID(), r.Node, r.s.Seed
	cfg.Nodes, cfg.Edges, cfg.TLS, cfg.Policies, cfg.DriftPPM = r.s.Nodes, len(r.specs("", nil)), r.s.TLS, policies, r.s.DriftPPM
	cfg.NewPeriods = r.workload.Admin != nil && r.workload.Admin.Churn
	cfg.SlewPPM, cfg.Disks = slewPPM, slices.Contains(r.s.Requires(), host.CanCutPower)
	// Long pauses last up to three leases. They must stay below the 5 s after which
	// a node gives up a write to its log: it counts the time that it was paused.
	cfg.MaxLease = 1500 * time.Millisecond
	cfg.Regions = r.workload.Regions
	if len(cfg.Regions) > 0 {
		cfg.RoundTrip = roundTrip
		r.meta.Setup["regions"] = fmt.Sprintf("%v, round trip %v", cfg.Regions, roundTrip)
	}
	if r.meta.Plan != nil {
		cfg.Edges++ // The last host of each cluster runs the edge process.
		cfg.RegionEdges, cfg.API, cfg.Standalone, cfg.SpreadRoot = cfg.Edges, true, r.s.Standalone, len(cfg.Regions) > 0
	} else if len(cfg.Regions) > 0 {
		cfg.RegionPolicies = r.path("region-policies.yaml")
		cfg.RegionEdges = len(r.workload.InRegion().Specs(r.s.Edges, workload.Spec{}))
		if err := os.WriteFile(cfg.RegionPolicies, policy.Format(r.workload.InRegion().Policies), 0o644); err != nil {
			return err
		}
	}
	if r.s.Netns {
		cfg.Mode = host.Netns
	}
	cfg.Flags, cfg.NoFaultHooks = []string{"--digest-every=2s"}, r.NoFaultHooks
	if !r.NoFaultHooks {
		// Small segments make the log begin a new one every few seconds, so that faults strike then too.
		cfg.Flags = append(cfg.Flags, "--fault-segment-size=65536")
	}
	if r.s.LogStore != "" {
		cfg.Flags = append(cfg.Flags, "--log-store="+r.s.LogStore)
	}
	if !r.s.truncatesLogs() {
		cfg.Flags = append(cfg.Flags, "--trailing-logs=1000000000", "--trailing-bytes=1TiB")
	}
	cfg.Ended = r.timeline.Exit
	log, err := os.Create(r.path("harness.log"))
	if err != nil {
		return err
	}
	cfg.Log = slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelDebug}))
	r.cluster, err = host.Open(cfg)
	if err != nil {
		return err
	}
	r.meta.Heartbeat = cfg.Heartbeat
	for k, v := range map[string]any{
		"nodes": cfg.Nodes, "edges": r.s.Edges, "hosts": cfg.Mode, "tls": cfg.TLS, "heartbeat": cfg.Heartbeat, "tick": cfg.Tick,
		"max-lease-ttl": cfg.MaxLease, "session-idle": cfg.SessionIdle, "clock-drift-ppm": cfg.DriftPPM,
		"initiator-clock": r.s.InitiatorClock,
		"compact":         r.s.Compact, "flags": cfg.Flags,
	} {
		r.meta.Setup[k] = fmt.Sprint(v)
	}
	if cfg.Standalone {
		r.meta.Setup["max-lease-ttl"], r.meta.Setup["session-idle"] = "the default", "the default"
	}
	return nil
}

// specs are the programs of the run. addresses may be nil when only their number
// is wanted.
func (r *runner) specs(prefix string, addresses []string) []workload.Spec {
	return r.workload.Specs(r.s.Edges, workload.Spec{
		Client: prefix, Seed: r.s.Seed, Addresses: addresses, Records: r.path(check.ClientsDir),
		Rates: clock.Rates{Drift: clock.PPM(r.s.DriftPPM), Slew: slewPPM},
	})
}

// close ends what was begun, also after a failure.
func (r *runner) close() error {
	var errs []error
	if r.cluster != nil {
		errs = append(errs, r.cluster.Close())
	}
	for _, x := range r.topology() {
		if x.final != nil {
			errs = append(errs, x.final.Close())
		}
	}
	if r.timeline != nil {
		errs = append(errs, r.timeline.Close())
	}
	return errors.Join(errs...)
}
