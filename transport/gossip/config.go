package gossip

import (
	"errors"
	"fmt"
	"log"
	"net"
	"slices"
	"strconv"
	"time"

	"github.com/hashicorp/memberlist"
)

// Config says who a node is and where it gossips. Begin with
// DefaultConfig.
type Config struct {
	NodeID string // stable: the raft server id
	// Cluster names the cluster. It also labels every packet, so that two
	// clusters do not merge when one is given a seed of the other.
	Cluster string
	Region  string

	Bind      string   // host:port to listen on, TCP and UDP; port 0 takes a free one
	Advertise string   // host:port at which others reach it; "": that of Bind
	Join      []string // host:port of other nodes, some of which may be down or unknown to DNS; may name this node
	// SecretKeys returns keys of 16, 24 or 32 bytes. The first encrypts gossip, all
	// are accepted. It is asked once a second, so that keys can change. If there are
	// none at the start, anyone who reaches the port can read gossip, and tell this
	// node anything. nil is none.
	SecretKeys func() [][]byte

	// What other nodes are told.
	RaftAddress, GRPCAddress, HTTPAddress string
	Version                               string
	LogVersion                            uint32
	ClusterID                             string // if it is known already
	HasState                              bool   // raft.HasExistingState
	Removed                               bool   // it was told before a restart that it was removed from the cluster

	// JoinRetry is the first wait between attempts to join while nobody answers;
	// it doubles up to 30 s.
	JoinRetry time.Duration
	// Rejoin is how often one absent node is tried while others are present.
	// memberlist forgets dead nodes: without this, the two sides of a long
	// partition would never find each other again.
	Rejoin time.Duration
	// Timing returns memberlist's intervals. With DefaultLANConfig a node that
	// vanished is called dead within about 4 to 24 s.
	Timing func() *memberlist.Config
}

// DefaultConfig returns a configuration that lacks identity and
// addresses.
func DefaultConfig() Config {
	return Config{
		JoinRetry: time.Second,
		Rejoin:    30 * time.Second,
		Timing:    memberlist.DefaultLANConfig,
	}
}

// Validate reports all problems at once.
func (c Config) Validate() error {
	var errs []error
	need := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	need(c.NodeID != "", "no node id")
	need(c.Cluster != "" && len(c.Cluster) <= memberlist.LabelMaxSize, "cluster name of %d bytes, want 1 to %d",
		len(c.Cluster), memberlist.LabelMaxSize)
	need(c.RaftAddress != "", "no raft address to tell others")
	for _, k := range c.keys() {
		need(slices.Contains([]int{16, 24, 32}, len(k)), "secret key of %d bytes, want 16, 24 or 32", len(k))
	}
	need(len(c.ClusterID) <= maxClusterID, "cluster id of %d bytes, at most %d", len(c.ClusterID), maxClusterID)
	need(c.JoinRetry > 0 && c.Rejoin > 0, "join retry must be positive")
	need(c.Timing != nil, "no timing")
	info := c.NodeInfo()
	return errors.Join(errors.Join(errs...), info.checkSize())
}

func (c Config) keys() [][]byte {
	if c.SecretKeys == nil {
		return nil
	}
	return c.SecretKeys()
}

// NodeInfo returns what a node with this configuration first publishes about itself.
func (c Config) NodeInfo() NodeInfo {
	return NodeInfo{
		Cluster: c.Cluster, ClusterID: c.ClusterID, Region: c.Region,
		RaftAddress: c.RaftAddress, GRPCAddress: c.GRPCAddress, HTTPAddress: c.HTTPAddress,
		Version: c.Version, LogVersion: c.LogVersion, HasState: c.HasState, Removed: c.Removed,
	}
}

func (g *Gossip) listConfig() (*memberlist.Config, error) {
	mc := g.cfg.Timing()
	var err error
	mc.BindAddr, mc.BindPort, err = ipPort(g.cfg.Bind)
	if err != nil {
		return nil, fmt.Errorf("gossip bind address: %w", err)
	}
	if g.cfg.Advertise != "" {
		mc.AdvertiseAddr, mc.AdvertisePort, err = ipPort(g.cfg.Advertise)
		if err != nil {
			return nil, fmt.Errorf("gossip advertise address: %w", err)
		}
	}
	mc.Name, mc.Label = g.cfg.NodeID, g.cfg.Cluster
	g.ring, err = newKeyring(g.cfg.keys())
	if err != nil {
		return nil, err
	}
	mc.Keyring = g.ring
	// A node that comes back at another address, as in a container that was
	// moved, is taken for an impostor until its old self has been dead for this
	// long. Without it, until memberlist forgets the old one.
	mc.DeadNodeReclaimTime = mc.ProbeInterval
	d := delegate{g}
	mc.Delegate, mc.Events, mc.Conflict, mc.Merge, mc.Alive, mc.Ping = d, d, d, d, d, d
	mc.LogOutput, mc.Logger = nil, log.New(logWriter{g.log, g.limitedLog}, "", 0)
	return mc, nil
}

// ipPort resolves a host and port to listen on. memberlist wants an IP address,
// and takes anything else for all of them.
func ipPort(address string) (ip string, port int, err error) {
	host, p, err := net.SplitHostPort(address)
	if err != nil {
		return "", 0, err
	}
	n, err := strconv.ParseUint(p, 10, 16)
	if err != nil {
		return "", 0, fmt.Errorf("port of %q: %w", address, err)
	}
	if host == "" {
		return "0.0.0.0", int(n), nil
	}
	if net.ParseIP(host) != nil {
		return host, int(n), nil
	}
	ips, err := net.LookupIP(host)
	if err != nil {
		return "", 0, err
	}
	return ips[0].String(), int(n), nil
}
