package host

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/policyproto"
)

// bootstrapRetryInterval is the pause between attempts to bootstrap the cluster. Nodes may take their
// time on a busy machine, and bootstrapping twice is harmless.
const bootstrapRetryInterval = 200 * time.Millisecond

// bootstrap makes one cluster of all nodes, as `tkcoord init` does. A standalone node does that by itself.
func (c *Cluster) bootstrap(ctx context.Context) error {
	if c.cfg.Standalone {
		return nil
	}
	req, err := c.bootstrapRequest()
	if err != nil {
		return err
	}
	for _, n := range c.nodes {
		if _, err := n.AwaitListening(ctx); err != nil {
			return err
		}
	}
	for {
		_, err := c.nodes[0].bootstrap(ctx, req)
		if err == nil {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("found the cluster: %w", errors.Join(err, ctx.Err()))
		case <-time.After(bootstrapRetryInterval):
		}
	}
}

// Bootstrap asks this node to bootstrap one cluster of some nodes, as `tkcoord init` does. The
// cluster has been bootstrapped when it started: this is for those who do it again.
func (n *Node) Bootstrap(ctx context.Context, nodes ...*Node) (*tkcoordv1.BootstrapResponse, error) {
	req, err := n.cluster.bootstrapRequest()
	if err != nil {
		return nil, err
	}
	req.Nodes = nil
	for _, o := range nodes {
		req.Nodes = append(req.Nodes, o.GRPCAddr)
	}
	return n.bootstrap(ctx, req)
}

func (n *Node) bootstrap(ctx context.Context, req *tkcoordv1.BootstrapRequest) (*tkcoordv1.BootstrapResponse, error) {
	conn, err := n.Conn()
	if err != nil {
		return nil, err
	}
	return tkcoordv1.NewAdminClient(conn).Bootstrap(ctx, req)
}

// bootstrapRequest is what the configuration says of the cluster as a whole.
func (c *Cluster) bootstrapRequest() (*tkcoordv1.BootstrapRequest, error) {
	req := &tkcoordv1.BootstrapRequest{Settings: &tkcoordv1.ClusterSettings{
		MaxLeaseTtlMs: c.cfg.MaxLease.Milliseconds(), SessionIdleMs: c.cfg.SessionIdle.Milliseconds(),
		ClockDriftPpm: c.cfg.DriftPPM, ClockSlewPpm: c.cfg.SlewPPM,
	}}
	req.LocalPolicies = c.root != nil
	for _, n := range c.nodes {
		req.Nodes = append(req.Nodes, n.GRPCAddr)
	}
	policies, err := c.Policies()
	for _, p := range policies {
		req.Policies = append(req.Policies, policyproto.ToProto(p))
	}
	return req, err
}

// Policies returns those that the cluster is bootstrapped with.
func (c *Cluster) Policies() ([]policy.Policy, error) {
	if c.cfg.Policies == "" {
		return nil, nil
	}
	data, err := os.ReadFile(c.cfg.Policies)
	if err != nil {
		return nil, err
	}
	f, err := policy.Parse(c.cfg.Policies, data)
	if err != nil {
		return nil, err
	}
	return f.Policies, nil
}
