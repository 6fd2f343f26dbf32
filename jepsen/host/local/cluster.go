// Package local runs a cluster of tkcoord processes on free ports of 127.0.0.1, for benchmarks and
// interoperability tests.
//
// A [host.Cluster] needs a build with fault hooks, and routes all traffic through a network that
// can inject faults. A local cluster runs any build with its default settings, and its nodes
// connect to each other directly. Both manage their processes with [host.Process].
//
// This package is not a stable API.
package local

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/host"
)

// Config describes a cluster. Relative paths in flags are relative to Dir.
type Config struct {
	// Binary is the path of the tkcoord program.
	Binary string
	// Dir is the working directory of all processes, and is created if necessary. Node n1 keeps
	// its data in Dir/n1 and its output in Dir/n1.log.
	Dir string
	// Name is the name of the cluster.
	Name string
	// Nodes is the number of nodes. They are named n1, n2, and so on.
	Nodes int
	// Standalone starts the node with --standalone, so that it bootstraps itself. Nodes must be 1.
	Standalone bool
	// Policies is the path of the policy file with which the cluster is bootstrapped. It is empty for a region.
	Policies string
	// NodeSettings returns additional flags of "tkcoord serve" and additional environment
	// variables for the named node. Start calls it once for each node, in order. It may be nil.
	NodeSettings func(name string) (flags, env []string)
	// ClientFlags are added to "tkcoord init" and to the commands of [Cluster.Run].
	ClientFlags []string
}

// A Cluster is a set of node processes. They do not outlive the process that started them on Linux.
type Cluster struct {
	Nodes []*Node

	cfg Config
}

// Start starts the nodes, bootstraps the cluster with "tkcoord init", and returns when every node
// is ready. ctx bounds only the start. If Start succeeds, the caller must call Close.
func Start(ctx context.Context, cfg Config) (*Cluster, error) {
	for _, path := range []*string{&cfg.Binary, &cfg.Dir, &cfg.Policies} {
		if *path == "" {
			continue
		}
		absolute, err := filepath.Abs(*path)
		if err != nil {
			return nil, err
		}
		*path = absolute
	}
	if err := os.MkdirAll(cfg.Dir, 0o700); err != nil {
		return nil, err
	}
	c := &Cluster{cfg: cfg}
	if err := c.start(ctx); err != nil {
		return nil, errors.Join(fmt.Errorf("start cluster %s: %w", cfg.Name, err), c.Close())
	}
	return c, nil
}

func (c *Cluster) start(ctx context.Context) error {
	gossip, err := reserveAddresses(c.cfg.Nodes)
	if err != nil {
		return err
	}
	for i := range c.cfg.Nodes {
		n, err := startNode(c.cfg, fmt.Sprintf("n%d", i+1), gossip[i], gossip)
		if err != nil {
			return err
		}
		c.Nodes = append(c.Nodes, n)
	}
	for _, n := range c.Nodes {
		if _, err := n.AwaitListening(ctx); err != nil {
			return err
		}
	}
	if !c.cfg.Standalone {
		args := append([]string{"init"}, c.Addresses()...)
		if c.cfg.Policies != "" {
			args = append(args, "--policies="+c.cfg.Policies)
		}
		if err := c.Run(ctx, args...); err != nil {
			return err
		}
	}
	for _, n := range c.Nodes {
		if _, err := n.AwaitReady(ctx); err != nil {
			return err
		}
	}
	return nil
}

// Addresses returns the gRPC addresses of all nodes, in the order of c.Nodes.
func (c *Cluster) Addresses() []string {
	var addresses []string
	for _, n := range c.Nodes {
		addresses = append(addresses, n.GRPC)
	}
	return addresses
}

// Run runs a tkcoord command against the cluster. If the command fails, the error has its output.
func (c *Cluster) Run(ctx context.Context, args ...string) error {
	addr := []string{"--addr=" + strings.Join(c.Addresses(), ",")}
	cmd := exec.CommandContext(ctx, c.cfg.Binary, slices.Concat(args, addr, c.cfg.ClientFlags)...)
	cmd.Dir, cmd.Env = c.cfg.Dir, host.CleanEnviron()
	if output, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("tkcoord %s: %w: %s", strings.Join(args, " "), err, bytes.TrimSpace(output))
	}
	return nil
}

// leaderPollInterval is the pause between the rounds of status requests in AwaitLeader.
const leaderPollInterval = 20 * time.Millisecond

// AwaitLeader waits until a node reports that it is the leader of a term greater than after. It
// returns the index of that node in c.Nodes, and the term. It works only for nodes without TLS.
func (c *Cluster) AwaitLeader(ctx context.Context, after uint64) (index int, term uint64, err error) {
	for {
		var errs []error
		for i, n := range c.Nodes {
			status, err := n.Status(ctx)
			errs = append(errs, err)
			// A deposed leader may not know of its successor yet, so the newest term wins.
			if leader := status.GetLeader(); leader.GetNodeId() == n.Name() && leader.GetTerm() > term {
				index, term = i, leader.GetTerm()
			}
		}
		if term > after {
			return index, term, nil
		}
		select {
		case <-ctx.Done():
			return 0, 0, errors.Join(fmt.Errorf("wait for a leader: %w", ctx.Err()), errors.Join(errs...))
		case <-time.After(leaderPollInterval):
		}
	}
}

// Failures describes every panic, fatal error and data race that a node has logged, and every
// exit of a node that the caller did not ask for.
func (c *Cluster) Failures() []string {
	var failures []string
	for _, n := range c.Nodes {
		for _, line := range n.FatalLogLines() {
			failures = append(failures, n.Name()+": "+line)
		}
		for _, exit := range n.Exits() {
			if !exit.Expected {
				failures = append(failures, fmt.Sprintf("%s exited unexpectedly: %s", n.Name(), exit.State))
			}
		}
	}
	return failures
}

// Stop shuts the nodes down gracefully, one after the other. It fails if a node is not running.
func (c *Cluster) Stop(ctx context.Context) error {
	var errs []error
	for _, n := range c.Nodes {
		errs = append(errs, n.Stop(ctx))
	}
	return errors.Join(errs...)
}

// Close kills the nodes that are still running, and closes the connections to them. It leaves the
// files in Config.Dir.
func (c *Cluster) Close() error {
	var errs []error
	for _, n := range c.Nodes {
		errs = append(errs, n.Conn.Close(), n.Close())
	}
	return errors.Join(errs...)
}
