package overload

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/host/local"
)

// The policies of a run. Only scarcePolicy has a limit that is reached, so the nodes cannot answer
// a flood from their caches of denials.
const (
	floodPolicy  = "shop-wide"
	scarcePolicy = "shop-scarce"
	lightPolicy  = "logins"
	leasePolicy  = "api"
	sharePolicy  = "db"
	lockPolicy   = "deploy"

	scarceLimit = 5
)

// policyFile returns the policies. Each revision differs from the others. The windows of the leased
// policy are short, so that an edge needs new credits during every flood.
func policyFile(revision int) []byte {
	return fmt.Appendf(nil, `version: 2
policies:
  %s: { strategy: gcra, limit: 100000000, period: 1s }
  %s: { strategy: gcra, limit: %d, period: 365d }
  %s: { strategy: gcra, limit: 1000, period: 1s }
  %s: { strategy: fixedWindow, limit: 100000, period: 5s }
  %s: { concurrency: { limit: 8, perKey: true } }
  %s: { concurrency: { limit: 1, perKey: true } }
  revised: { strategy: gcra, limit: %d, period: 1s }
`, floodPolicy, scarcePolicy, scarceLimit, lightPolicy, leasePolicy, sharePolicy, lockPolicy, 100+revision)
}

// The names in the callers' certificates.
const (
	operatorName = "ops"
	flooderName  = "shop"
	holderName   = "fleet"
	lightName    = "login"
)

const (
	clusterName = "overload"
	nodeCount   = 3
	// setupTimeout bounds each step that happens while there is no flood.
	setupTimeout = 30 * time.Second
)

// A cluster is a local cluster with mutual TLS whose nodes can be throttled. It does not use a
// host.Cluster, which would relay the nodes' Raft traffic through the process that sends the flood.
type cluster struct {
	*local.Cluster
	dialer
	dir      string
	admin    []tkcoordv1.AdminClient
	revision int // of the policy file

	quota      *host.CPUQuota // nil if the nodes are throttled with signals
	throttlers errgroup.Group
	unthrottle context.CancelFunc
}

// startCluster starts the nodes without throttling them. If it succeeds, the caller must call close.
func startCluster(ctx context.Context, o Options) (_ *cluster, err error) {
	ctx, cancel := context.WithTimeout(ctx, setupTimeout)
	defer cancel()
	c := &cluster{dir: o.Dir, dialer: dialer{Certs: map[string]pki.Files{}}, unthrottle: func() {}}
	nodeFlags, err := c.issueCertificates()
	if err != nil {
		return nil, err
	}
	if err := os.WriteFile(c.policyPath(), policyFile(0), 0o600); err != nil {
		return nil, err
	}
	c.Cluster, err = local.Start(ctx, local.Config{
		Binary: o.Binary, Dir: o.Dir, Name: clusterName, Nodes: nodeCount, Policies: c.policyPath(),
		NodeSettings: func(name string) (flags, env []string) { return nodeFlags[name], nil },
		ClientFlags:  tlsFlags(c.Certs[operatorName]),
	})
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, c.close())
		}
	}()
	c.Endpoints = c.Addresses()
	for _, n := range c.Nodes {
		conn, err := c.dial(operatorName, n.GRPC)
		if err != nil {
			return nil, err
		}
		c.admin = append(c.admin, tkcoordv1.NewAdminClient(conn))
	}
	if quota, err := host.OpenCPUQuota(host.NewRunID()); err == nil && !o.Signals {
		c.quota = quota
		for _, n := range c.Nodes {
			if err := quota.Add(n.Name(), n.PID()); err != nil {
				return nil, err
			}
		}
	}
	return c, nil
}

func (c *cluster) policyPath() string { return filepath.Join(c.dir, "policies.yaml") }

// issueCertificates creates an authority and all certificates. It returns the TLS flags of each node.
func (c *cluster) issueCertificates() (nodeFlags map[string][]string, err error) {
	const validity = 24 * time.Hour
	dir := filepath.Join(c.dir, "tls")
	if err := errors.Join(os.MkdirAll(dir, 0o700), ca.Create(dir, validity)); err != nil {
		return nil, err
	}
	for _, r := range []ca.Request{
		{Name: operatorName, Role: access.Operator},
		{Name: flooderName, Role: access.Edge, Policies: []string{"shop-*"}},
		{Name: holderName, Role: access.Edge},
		{Name: lightName, Role: access.Edge},
	} {
		r.Dir, r.Cluster, r.Validity = dir, clusterName, validity
		c.Certs[r.Name], err = ca.IssueClient(r)
		if err != nil {
			return nil, err
		}
	}
	nodeFlags = map[string][]string{}
	for i := range nodeCount {
		name := fmt.Sprintf("n%d", i+1)
		files, err := ca.IssueNode(ca.Request{Dir: dir, Cluster: clusterName, Name: name, Validity: validity})
		if err != nil {
			return nil, err
		}
		nodeFlags[name] = tlsFlags(files)
	}
	return nodeFlags, nil
}

func tlsFlags(f pki.Files) []string {
	return []string{"--tls-cert=" + f.Cert, "--tls-key=" + f.Key, "--tls-ca=" + f.CA}
}

// throttle holds each node to a share of one core until close.
func (c *cluster) throttle(share float64) {
	ctx, cancel := context.WithCancel(context.Background())
	c.unthrottle = cancel
	for _, n := range c.Nodes {
		c.throttlers.Go(func() error { return n.ThrottleCPU(ctx, share, c.quota) })
	}
}

func (c *cluster) throttleMethod() string {
	if c.quota == nil {
		return "signals"
	}
	return "a control group"
}

// close closes all connections, kills the nodes and removes their control groups.
func (c *cluster) close() error {
	c.unthrottle()
	errs := []error{c.throttlers.Wait(), c.closeConns(), c.Close()}
	if c.quota != nil {
		errs = append(errs, c.quota.Close())
	}
	return errors.Join(errs...)
}

// term returns the highest Raft term of any node. An election increases it.
func (c *cluster) term(ctx context.Context) (term uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, setupTimeout)
	defer cancel()
	for i, admin := range c.admin {
		status, err := admin.Status(ctx, &tkcoordv1.StatusRequest{})
		if err != nil {
			return 0, fmt.Errorf("status of %s: %w", c.Nodes[i].Name(), err)
		}
		term = max(term, status.Term)
	}
	return term, nil
}

// applyNewPolicy changes a limit with "tkcoord policy apply", which has its default timeout.
func (c *cluster) applyNewPolicy(ctx context.Context) error {
	c.revision++
	if err := os.WriteFile(c.policyPath(), policyFile(c.revision), 0o600); err != nil {
		return err
	}
	return c.Run(ctx, "policy", "apply", "--file="+c.policyPath(), "--yes")
}

// peakMemory returns the most resident memory that any node has had since its start, in bytes.
func (c *cluster) peakMemory() (peak int64) {
	for _, n := range c.Nodes {
		peak = max(peak, n.PeakMemory())
	}
	return peak
}
