package run

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/nemesis"
	"github.com/tkcoord/tkcoord/jepsen/workload"
	"github.com/tkcoord/tkcoord/policy"
)

// This file has what only black-box runs do; see workload.BlackBox.

// BlackBoxTime is the default time of traffic with a user's policies. It lets two long faults run their course.
const BlackBoxTime = 30 * time.Second

// maxRegions bounds the processes of a run to what one machine can carry, and maxBlackBoxTime the records that its checkers hold.
const maxRegions, maxBlackBoxTime = 5, 5 * time.Minute

// reservedNames are those of the root and of its sites.
var reservedNames = []string{"root", "tkjepsen", "root-site", "third-site"}

// edgeOutageError is the error that an edge process logs if it starts during an outage. The verdict "served" fails if it never recovers.
const edgeOutageError = "the edge is not ready, and keeps trying"

// readWorkload returns the black-box workload for the policy files at paths.
func readWorkload(paths []string) (workload.Workload, error) {
	var sources []policy.Source
	for _, path := range paths {
		data, err := os.ReadFile(path)
		if err != nil {
			return workload.Workload{}, fmt.Errorf("--policies: %w; name each file", err)
		}
		sources = append(sources, policy.Source{Name: path, Data: data})
	}
	file, err := policy.ParseAll(sources, false)
	return workload.ForPolicies(strings.Join(paths, ", "), file.Policies), err
}

// DefaultNemeses returns the faults for a user's policies if the user has chosen none.
func (s Scenario) DefaultNemeses() []string {
	switch {
	case s.Nodes < 3:
		return []string{"kill-all", "edge-crash"}
	case s.survivesSite():
		return []string{check.DestroySite, "wan-cut"}
	case len(s.Regions) > 0:
		return []string{"kill-leader", "wan-cut"}
	}
	return []string{"kill-leader", "partition-leader", "edge-crash"}
}

// survivesSite reports whether the scenario has a root that keeps its quorum without any one site.
func (s Scenario) survivesSite() bool {
	sites := max(len(s.Regions), host.MinSites)
	atLargestSite := (s.Nodes + sites - 1) / sites
	return len(s.Regions) > 0 && 2*atLargestSite < s.Nodes
}

// validateBlackBox reports the settings that do not suit the kind of the scenario's workload.
func (s Scenario) validateBlackBox(w workload.Workload) error {
	var errs []error
	refuse := func(isWrong bool, format string, args ...any) {
		if isWrong {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	for _, name := range strings.FieldsFunc(strings.Join(s.Nemeses, "+"), func(r rune) bool { return r == '+' }) {
		inRoot, isInRegion := strings.CutPrefix(name, check.InRegion)
		family := nemesis.Nemesis{Name: inRoot}.Family()
		refuse(family == "site" && !s.survivesSite(),
			"%s needs --regions, and a root that survives the loss of a site, such as 3 or 5 nodes", name)
		if w.BlackBox == nil {
			continue
		}
		hitsRegion := isInRegion || family == "wan" || name == "outage-region"
		refuse(hitsRegion && len(s.Regions) == 0, "%s needs --regions", name)
		refuse(family == "recover" || inRoot == check.DegradedLeader,
			"%s can be judged only with the log, which a black-box run does not read", name)
		refuse(s.Standalone && slices.Contains([]string{"disk", "duplicate", "leader", "member"}, family),
			"%s needs more than a standalone node", name)
	}
	if w.BlackBox == nil {
		refuse(s.Standalone || len(s.Regions) > 0, "--standalone and --regions need --policies or a black-box workload, see tkjepsen list")
		return errors.Join(errs...)
	}
	refuse(s.Standalone && (s.Nodes != 1 || len(s.Regions) > 0), "--standalone runs one node, without regions")
	refuse(s.Standalone && s.DriftPPM != DefaultScenario().DriftPPM, "--drift-ppm: a standalone node always has the default")
	refuse(len(s.Regions) > maxRegions, "--regions: got %d, want at most %d", len(s.Regions), maxRegions)
	refuse(s.Time > maxBlackBoxTime, "--time: got %v, want at most %v for a black-box run", s.Time, maxBlackBoxTime)
	for i, name := range s.Regions {
		errs = append(errs, access.CheckLabel("region", name))
		refuse(slices.Contains(reservedNames, name) || slices.Contains(s.Regions[:i], name), "--regions: the name %q is taken", name)
		// The name of a region and a hyphen begin the names of its hosts.
		refuse(slices.ContainsFunc(s.Regions, func(other string) bool { return strings.HasPrefix(other, name+"-") }),
			"--regions: the name of another region begins with %q", name+"-")
	}
	if plan := w.Plan(s.Time); len(plan.Streams) == 0 {
		errs = append(errs, fmt.Errorf("%s has no policy that a run can judge", w.Name))
		for _, o := range slices.Concat(plan.NotJudged, plan.WithoutTraffic) {
			errs = append(errs, fmt.Errorf("  %s: not judged: %s", o.Policy, o.Text))
		}
	}
	return errors.Join(errs...)
}

// startEdgeProcess starts "tkcoord edge" on the cluster's last edge host, and completes the loads of specs. site is the position of the
// cluster among sites clusters.
func (r *runner) startEdgeProcess(ctx context.Context, specs []workload.Spec, site, sites int) error {
	token := rand.Text()
	url, err := r.cluster.StartEdgeProcess(ctx, r.cluster.Edges()[len(specs)], token)
	if err != nil {
		return err
	}
	for i, spec := range specs {
		load := spec.BlackBox
		// Consecutive requests of a stream go to different sites.
		load.Streams, load.Index, load.Clients = r.meta.Plan.Streams, i*sites+site, len(specs)*sites
		switch load.Role {
		case history.RoleHTTP:
			load.URLs = r.cluster.APIURLs()
		case history.RoleEdgeProcess:
			load.URLs, load.Token = []string{url}, token
		}
	}
	return nil
}

// clockInterval is the pause between two readings of the cluster clock, and clockTimeout bounds one reading.
const clockInterval, clockTimeout = 25 * time.Millisecond, 500 * time.Millisecond

// startReadingClock reads the root's clock once, and then again and again in the background, as a client that no fault hits. stop ends
// that after one more reading. Each reading is an exchange that asks for nothing.
func (r *runner) startReadingClock(ctx context.Context) (stop func() error, _ error) {
	req, node := &tkcoordv1.ExchangeRequest{EdgeId: "clock", Incarnation: 1}, 0
	read := func(ctx context.Context) error {
		for {
			req.Seq++
			attempt, cancel := context.WithTimeout(ctx, clockTimeout)
			_, err := r.exchange(attempt, r.cluster.Nodes()[node], req)
			cancel()
			if pass(ctx, clockInterval) != nil || err == nil {
				return err
			}
			node = (node + 1) % len(r.cluster.Nodes())
		}
	}
	readSoon := func() error {
		ctx, cancel := context.WithTimeout(ctx, lastWriteTime)
		defer cancel()
		if err := read(ctx); err != nil {
			return fmt.Errorf("read the cluster clock: %w", err)
		}
		return nil
	}
	if err := readSoon(); err != nil {
		return nil, err
	}
	running, cancel := context.WithCancel(ctx)
	var reader sync.WaitGroup
	reader.Go(func() {
		for running.Err() == nil {
			_ = read(running) // It fails only when running has ended.
		}
	})
	return func() error {
		cancel()
		reader.Wait()
		return readSoon()
	}, nil
}
