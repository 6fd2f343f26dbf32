package bench

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/host/local"
)

// A cluster is the tkcoord cluster that a measurement puts load on.
type cluster struct{ *local.Cluster }

// startTimeout bounds the wait for a cluster to serve, after its start or after a failover.
const startTimeout = 30 * time.Second

// startCluster starts a cluster with the policies of all measurements. Every node gets the flags.
func startCluster(ctx context.Context, c *Config, name string, flags ...string) (*cluster, error) {
	policies := filepath.Join(c.Dir, "policies.yaml")
	text := fmt.Sprintf("version: 2\npolicies:\n  %s: { strategy: fixedWindow, limit: 9007199254740991, period: %dms }\n%s",
		benchPolicy, measuredWindow.Milliseconds(), checkPolicies+concurrencyPolicies+refillPolicies+edgePolicies+domainPolicies)
	if err := os.WriteFile(policies, []byte(text), 0o600); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	started, err := local.Start(ctx, local.Config{
		Binary: c.Binary, Dir: filepath.Join(c.Dir, name), Name: name, Nodes: c.Nodes, Standalone: c.standalone, Policies: policies,
		NodeSettings: func(string) (_, env []string) { return append([]string{"--log-level=warn"}, flags...), nil },
	})
	if err != nil {
		return nil, err
	}
	return &cluster{started}, nil
}

// listeners returns the address of each node's listener with the given name, such as "api".
func (cl *cluster) listeners(ctx context.Context, name string) (addresses []string, _ error) {
	for _, n := range cl.Nodes {
		address, err := listenerOf(ctx, n.Process, name)
		if err != nil {
			return nil, err
		}
		addresses = append(addresses, address)
	}
	return addresses, nil
}

// listenerOf waits until a node or an edge is ready, and returns the address of its listener with the given name.
func listenerOf(ctx context.Context, p *host.Process, name string) (string, error) {
	line, err := p.AwaitReady(ctx)
	_, rest, _ := strings.Cut(strings.TrimSpace(line), " "+name+"=")
	address, _, _ := strings.Cut(rest, " ")
	return address, err
}

// awaitServing returns once every node reports that it serves.
func (cl *cluster) awaitServing(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for {
		waiting := ""
		for _, n := range cl.Nodes {
			s, err := n.Status(ctx)
			switch {
			case err != nil:
				waiting = err.Error()
			case !s.Deciding:
				waiting = n.Name() + ": " + health.Report(s.Conditions).Explain()
			}
		}
		if waiting == "" {
			return nil
		}
		if err := pause(ctx, 20*time.Millisecond); err != nil {
			return fmt.Errorf("cluster not ready: %s: %w", waiting, err)
		}
	}
}

// leader waits for a leader and returns it.
func (cl *cluster) leader(ctx context.Context) (*local.Node, error) {
	i, _, err := cl.AwaitLeader(ctx, 0)
	if err != nil {
		return nil, err
	}
	return cl.Nodes[i], nil
}

// cpu returns the processor time that all nodes have used.
func (cl *cluster) cpu() (sum time.Duration) {
	for _, n := range cl.Nodes {
		sum += n.CPUTime()
	}
	return sum
}

// stop kills all nodes.
func (cl *cluster) stop() {
	_ = cl.Close() // An error here does not invalidate what was measured.
}
