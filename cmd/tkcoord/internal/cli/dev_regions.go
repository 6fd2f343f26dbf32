package cli

import (
	"context"
	_ "embed"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/pflag"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
	"golang.org/x/sync/errgroup"
)

//go:embed regions.yaml
var regionSamples []byte

// devRegionOptions are the settings of the regions below a development cluster.
type devRegionOptions struct {
	names     []string // NAME, or PARENT/NAME
	roundTrip time.Duration
}

const maxDevRegions = 8

func (o *devRegionOptions) register(f *pflag.FlagSet) {
	f.StringSliceVar(&o.names, "regions", nil,
		"`names` of single-node regions to start below the cluster; eu/paris is a region of eu")
	f.DurationVar(&o.roundTrip, "round-trip", 0, "with --regions: simulated round-trip time between a region and its parent")
}

func (o *devRegionOptions) validate() error {
	switch {
	case len(o.names) > maxDevRegions:
		return fmt.Errorf("--regions: got %d, want at most %d", len(o.names), maxDevRegions)
	case o.roundTrip < 0 || o.roundTrip > time.Second/2:
		return fmt.Errorf("--round-trip: got %v, want 0 to 500ms", o.roundTrip)
	case o.roundTrip != 0 && len(o.names) == 0:
		return errors.New("--round-trip: it needs --regions")
	}
	seen := []string{devClusterName}
	for _, full := range o.names {
		parent, name := splitRegion(full)
		if !isValidName(name) || slices.Contains(seen, name) || !slices.Contains(seen, parent) {
			return fmt.Errorf("--regions: got %q, want a new name of lower-case letters, digits and hyphens, or PARENT/NAME after PARENT",
				full)
		}
		seen = append(seen, name)
	}
	return nil
}

func splitRegion(full string) (parent, name string) {
	if parent, name, ok := strings.Cut(full, "/"); ok {
		return parent, name
	}
	return devClusterName, full
}

// A devPosition is the position of a development cluster in its tree of regions.
type devPosition struct {
	name string
	// firstNode is the number of the cluster's first node, which determines its ports. nodes is the
	// size of the cluster.
	firstNode, nodes int
	parent           *devCluster
	link             *wanLink // simulated network to the parent
}

// openRegions starts the regions of a root, and waits until they have the root's policies. c.close
// stops them.
func (c *devCluster) openRegions(ctx context.Context, o *devOptions, dir string, log *slog.Logger) error {
	by := map[string]*devCluster{c.name: c}
	for i, full := range o.regions.names {
		parent, name := splitRegion(full)
		place := devPosition{name, o.nodes + i, 1, by[parent], newWANLink(o.regions.roundTrip)}
		r, err := startDevCluster(ctx, o, place, filepath.Join(dir, "regions", name), log)
		if err != nil {
			return fmt.Errorf("region %s: %w", name, err)
		}
		by[name], c.regions = r, append(c.regions, r)
	}
	var all errgroup.Group
	for _, r := range c.regions {
		all.Go(func() error {
			if err := r.parent.addRegion(ctx, r.name); err != nil {
				return fmt.Errorf("add region %s: %w", r.name, err)
			}
			if err := r.bootstrap(ctx, nil); err != nil {
				return fmt.Errorf("region %s: %w", r.name, err)
			}
			return r.waitReady(ctx, devStartTimeout)
		})
	}
	return all.Wait()
}

// addRegion does what tkcoord region add does. It waits until the cluster has a leader. A region that
// the cluster knows from an earlier run is left as it is, since the user may have removed it.
func (c *devCluster) addRegion(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, devStartTimeout)
	defer cancel()
	for {
		err := transport.ErrNotLeader
		if m := c.leader(); m != nil {
			err = m.addRegion(ctx, name)
		}
		if err == nil {
			return nil
		}
		select {
		case <-ctx.Done():
			return err
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// addRegion makes one attempt of devCluster.addRegion. m should be the leader.
func (m *devMember) addRegion(ctx context.Context, name string) error {
	m.mu.Lock()
	node := m.server.Node()
	m.mu.Unlock()
	if err := node.ReadBarrier(ctx); err != nil {
		return err
	}
	known := false
	node.Replica().Query(func(m *fsm.Machine) {
		known = slices.ContainsFunc(m.Regions(), func(r fsm.RegionState) bool { return r.Name == name })
	})
	if known {
		return nil
	}
	applied, err := node.Propose(ctx, fsm.ChangeRegion{Action: fsm.AddRegion, Name: name})
	if err != nil {
		return err
	}
	return applied.Err
}

// checkSyncedWithParent returns an error if this region or one of its ancestors has no session at
// its parent or lacks the parent's current policies. It returns nil for a root.
func (c *devCluster) checkSyncedWithParent() (err error) {
	if c.parent == nil {
		return nil
	}
	if err := c.parent.checkSyncedWithParent(); err != nil {
		return err
	}
	var version uint64
	c.parent.query(func(m *fsm.Machine) { version = m.PolicyVersion() })
	c.query(func(m *fsm.Machine) {
		if p := m.Parent(); p.Session == 0 || p.MirroredVersion < version {
			err = fmt.Errorf("region %s has not synchronized with its parent", c.name)
		}
	})
	return err
}

// query calls f with the state machine of the cluster's first node.
func (c *devCluster) query(f func(*fsm.Machine)) {
	m := c.members[0]
	m.mu.Lock()
	defer m.mu.Unlock()
	m.server.Node().Replica().Query(f)
}

// addresses returns the gRPC addresses of the cluster's nodes.
func (c *devCluster) addresses() (all []string) {
	for _, m := range c.members {
		all = append(all, m.addresses().GRPC)
	}
	return all
}
