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

	"github.com/tkcoord/tkcoord/internal/loglimit"
	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/internal/security/preauth"
)

// Config holds a node's identity and gossip settings. Start from DefaultConfig.
type Config struct {
	NodeID string // the Raft server id, which must not change across restarts
	// Cluster is the name of the cluster. It also labels every packet, so that two clusters do not
	// merge when one is given a seed of the other.
	Cluster string
	Site    string // label of the node's location

	Bind      string // host:port to listen on, with TCP and UDP; port 0 picks a free port
	Advertise string // host:port at which other nodes reach this one; "" means Bind
	// IsIsolated is true if the node neither listens for gossip nor sends any. Bind and Advertise are then ignored.
	IsIsolated bool
	// Join lists the seeds, which are the host:port addresses of other nodes. Seeds may be down or
	// not resolvable yet, and may include this node.
	Join []string
	// SecretKeys returns keys of 16, 24 or 32 bytes. The first key encrypts outgoing gossip, and
	// all keys are accepted for incoming gossip. It is called once a second, so that keys can be
	// rotated. If SecretKeys is nil or returns no key at startup, gossip is not encrypted, and
	// anyone who reaches the port can read and forge it.
	SecretKeys func() [][]byte
	// Handshakes records the gossip that has a wrong key or is for another cluster. If it is nil,
	// such gossip is only logged.
	Handshakes *handshake.Recorder
	// OpenFiles is the process's limit on open files, or 0 if that is unknown. It bounds the unauthenticated connections.
	OpenFiles int

	// These fields are the initial values of the node's NodeInfo.
	RaftAddress, GRPCAddress, HTTPAddress string
	Version                               string
	LogVersion                            uint32
	ClusterID                             string // cluster identity; "" if not known yet
	HasState                              bool   // Raft has a log entry, a term or a snapshot on this node
	Removed                               bool   // the node was notified of its removal before a restart
	NeverVotes                            bool
	MemoryMiB                             uint32

	// JoinRetry is the initial delay between attempts to join while no other node responds. The
	// delay doubles up to 30 s.
	JoinRetry time.Duration
	// Rejoin is how often the node tries to contact one absent node while other nodes are present.
	// memberlist forgets dead nodes, so without these attempts the two sides of a long partition
	// would never find each other again.
	Rejoin time.Duration
	// Timing returns the memberlist configuration whose intervals are used. With
	// memberlist.DefaultLANConfig, a failed node is declared dead after about 4 to 24 s.
	Timing func() *memberlist.Config
}

// DefaultConfig returns the default settings. The caller must add the identity and the addresses.
func DefaultConfig() Config {
	return Config{
		JoinRetry: time.Second,
		Rejoin:    30 * time.Second,
		Timing:    memberlist.DefaultLANConfig,
	}
}

// Validate returns an error that lists every invalid setting, or nil.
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
		Cluster: c.Cluster, ClusterID: c.ClusterID, Site: c.Site,
		RaftAddress: c.RaftAddress, GRPCAddress: c.GRPCAddress, HTTPAddress: c.HTTPAddress,
		Version: c.Version, LogVersion: c.LogVersion, HasState: c.HasState, Removed: c.Removed, NeverVotes: c.NeverVotes,
		MemoryMiB: c.MemoryMiB,
	}
}

// listConfig returns the configuration for memberlist, and sets g.ring. The caller must shut
// down the configuration's transport.
func (g *Gossip) listConfig() (*memberlist.Config, error) {
	mc := g.cfg.Timing()
	err := g.cfg.setAddresses(mc)
	if err != nil {
		return nil, err
	}
	mc.Name, mc.Label = g.cfg.NodeID, g.cfg.Cluster
	g.ring, err = newKeyring(g.cfg.keys())
	if err != nil {
		return nil, err
	}
	mc.Keyring = g.ring
	// When a node restarts at another address, as a rescheduled container does, memberlist treats
	// that as a name conflict until the old address has been dead for this long. Without the
	// setting, the conflict would last until memberlist forgets the node.
	mc.DeadNodeReclaimTime = mc.ProbeInterval
	d := delegate{g}
	mc.Delegate, mc.Events, mc.Conflict, mc.Merge, mc.Alive, mc.Ping = d, d, d, d, d, d
	// Strangers can cause lines of memberlist, which must not use up the limit of this package's own lines.
	mc.LogOutput, mc.Logger = nil, log.New(logWriter{g.log, loglimit.New(g.log), g.cfg.Handshakes}, "", 0)
	if mc.Transport == nil {
		mc.Transport, err = listen(mc)
		if err != nil {
			return nil, fmt.Errorf("listen for gossip on %s: %w", g.cfg.Bind, err)
		}
	}
	mc.Transport = limitTransport(mc.Transport, preauth.NewPeerLimiter(g.cfg.OpenFiles, g.cfg.Handshakes))
	return mc, nil
}

// setAddresses tells memberlist where to listen, and which address to advertise.
func (c Config) setAddresses(mc *memberlist.Config) (err error) {
	if c.IsIsolated {
		mc.Transport = isolatedTransport{}
		return nil
	}
	mc.BindAddr, mc.BindPort, err = ipPort(c.Bind)
	if err != nil {
		return fmt.Errorf("gossip bind address: %w", err)
	}
	if c.Advertise != "" {
		mc.AdvertiseAddr, mc.AdvertisePort, err = ipPort(c.Advertise)
		if err != nil {
			return fmt.Errorf("gossip advertise address: %w", err)
		}
	}
	return nil
}

// ipPort resolves a host:port to an IP address and a port. memberlist needs an IP address, and
// listens on all interfaces if it is given anything else.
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
