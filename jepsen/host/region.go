package host

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/jepsen/host/netfault"
)

// openRegion adds a region to a root, which starts, stops and closes it.
func (c *Cluster) openRegion(name string) error {
	r := &Cluster{Net: c.Net, cfg: c.cfg, net: c.net, quota: c.quota, region: name, root: c, firstNode: (len(c.regions) + 1) * c.cfg.Nodes}
	r.cfg.Regions, r.cfg.Policies, r.cfg.Ended = nil, c.cfg.RegionPolicies, c.ended
	r.cfg.Edges, r.firstEdge = c.cfg.RegionEdges, c.cfg.Edges+len(c.regions)*c.cfg.RegionEdges
	c.regions = append(c.regions, r)
	return r.openHosts()
}

// Regions returns the regions of a root, in the order of Config.Regions.
func (c *Cluster) Regions() []*Cluster { return c.regions }

// WithRegions returns the cluster and then its regions.
func (c *Cluster) WithRegions() []*Cluster { return append([]*Cluster{c}, c.regions...) }

// Name is what its nodes have as --cluster.
func (c *Cluster) Name() string { return cmp.Or(c.region, clusterName) }

// Prefix begins the names of its hosts: "us-" in the region us, and "" at the root.
func (c *Cluster) Prefix() string { return strings.TrimPrefix(c.region+"-", "-") }

// Addresses returns Node.GRPCAddr of all nodes.
func (c *Cluster) Addresses() (all []string) {
	for _, n := range c.nodes {
		all = append(all, n.GRPCAddr)
	}
	return all
}

// APIURLs returns the URLs at which edges reach the HTTP API of all nodes, through whatever faults there are. It needs Config.API.
func (c *Cluster) APIURLs() (all []string) {
	scheme := "http://"
	if c.cfg.TLS {
		scheme = "https://"
	}
	for _, n := range c.nodes {
		all = append(all, scheme+at(n.place.public, portAPI))
	}
	return all
}

// DialNear connects to one of Addresses from the host of that node. So the switch or the relays
// need not carry it, which matters with a thousand connections.
func (c *Cluster) DialNear(ctx context.Context, address string) (conn net.Conn, err error) {
	for _, n := range c.nodes {
		if n.GRPCAddr == address {
			err = n.place.thread.Do(func() (err error) {
				conn, err = new(net.Dialer).DialContext(ctx, "tcp", n.Direct)
				return err
			})
			return conn, err
		}
	}
	return nil, fmt.Errorf("%s is no node of %s", address, c.Name())
}

// SetRoundTrip delays all that travels between nodes at different sites, by half of d each
// way. Each region is a site, and so is a root that is not spread. It takes all faults of the network away. Call it on the root.
func (c *Cluster) SetRoundTrip(d time.Duration) {
	c.Net.Heal()
	if d == 0 {
		return
	}
	of := make(map[string]*Node)
	for _, x := range c.WithRegions() {
		for _, n := range x.nodes {
			of[n.Name()] = n
		}
	}
	c.Net.Add(func(f netfault.Flow) (e netfault.Effect) {
		if from, to := of[f.From], of[f.To]; from != nil && to != nil && from.site != to.site {
			e.Delay = d / 2
		}
		return e
	})
}

// RegionStatus returns what the leader knows of the parent and the regions.
func (c *Cluster) RegionStatus(ctx context.Context) (*tkcoordv1.RegionsGetResponse, error) {
	leader, err := c.Leader(ctx)
	if err != nil {
		return nil, err
	}
	conn, err := leader.Conn()
	if err != nil {
		return nil, err
	}
	return tkcoordv1.NewRegionsClient(conn).Get(ctx, &tkcoordv1.RegionsGetRequest{})
}

// addRegions runs tkcoord region add for each region of a root, and repeats it until it succeeds.
func (c *Cluster) addRegions(ctx context.Context) error {
	for _, r := range c.regions {
		for err := c.addRegion(ctx, r.region); err != nil; err = c.addRegion(ctx, r.region) {
			select {
			case <-ctx.Done():
				return fmt.Errorf("add region %s: %w", r.region, errors.Join(err, ctx.Err()))
			case <-time.After(bootstrapRetryInterval):
			}
		}
	}
	return nil
}

func (c *Cluster) addRegion(ctx context.Context, name string) error {
	conn, err := c.nodes[0].Conn()
	if err != nil {
		return err
	}
	_, err = tkcoordv1.NewRegionsClient(conn).Change(ctx, &tkcoordv1.RegionsChangeRequest{Change: "add", Region: name})
	return err
}

// ReplaceAtParent does what tkcoord region replace does, for a region that was restored or recovered, and
// repeats that until it succeeds. It does nothing in a root.
func (c *Cluster) ReplaceAtParent(ctx context.Context) error {
	if c.root == nil {
		return nil
	}
	for err := c.root.replaceRegion(ctx, c.region); err != nil; err = c.root.replaceRegion(ctx, c.region) {
		select {
		case <-ctx.Done():
			return fmt.Errorf("replace region %s: %w", c.region, errors.Join(err, ctx.Err()))
		case <-time.After(bootstrapRetryInterval):
		}
	}
	return nil
}

func (c *Cluster) replaceRegion(ctx context.Context, name string) error {
	status, err := c.RegionStatus(ctx)
	if err != nil {
		return err
	}
	req := &tkcoordv1.RegionsChangeRequest{Change: "replace", Region: name}
	for _, r := range status.Regions {
		for _, claim := range r.Claims {
			if r.Name == name && claim.Generation > r.Generation {
				req.Generation = max(req.Generation, claim.Generation)
			}
		}
	}
	conn, err := c.nodes[0].Conn()
	if err != nil {
		return err
	}
	_, err = tkcoordv1.NewRegionsClient(conn).Change(ctx, req)
	return err
}

// linked returns when a region has the policies of its root.
func (c *Cluster) linked(ctx context.Context) error {
	for c.root != nil && c.root.cfg.Policies != "" {
		t, err := c.RegionStatus(ctx)
		if len(t.GetParent().GetEscrows()) > 0 {
			break
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("region %s has no policies of the root: %s: %w",
				c.region, t.GetParent().GetProblem(), errors.Join(err, ctx.Err()))
		case <-time.After(bootstrapRetryInterval):
		}
	}
	return nil
}
