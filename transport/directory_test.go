package transport

import (
	"encoding/binary"
	"fmt"
	"log/slog"
	"math"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/memberlist"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/ports"
	"github.com/tkcoord/tkcoord/internal/testing/catest"
	"github.com/tkcoord/tkcoord/transport/gossip"
)

// newTLSNodes starts a cluster with certificates and without a gossip key.
func newTLSNodes(t *testing.T, n int) *testNodes {
	t.Helper()
	dir := t.TempDir()
	return newTestNodes(t, n, func(cfg *NodeConfig) {
		var err error
		cfg.TLS, err = catest.Node(t, dir, cfg.ID).Open(slog.New(slog.DiscardHandler))
		if err != nil {
			t.Fatal(err)
		}
	})
}

// forgeAlive sends a node memberlist's alive message about another node, with an incarnation that cannot be refuted. It
// returns once the recipient's gossip shows the result.
func forgeAlive(t *testing.T, to, about *testNode, info gossip.NodeInfo, accepted func(gossip.Peer, bool) bool) {
	t.Helper()
	const labelMessage, aliveMessage = 244, 4
	at, err := net.ResolveUDPAddr("udp", about.Addresses().Gossip)
	if err != nil {
		t.Fatal(err)
	}
	// The body is a MessagePack map of six entries, with 16-bit strings and 32-bit numbers.
	text := func(s string) []byte {
		return append(binary.BigEndian.AppendUint16([]byte{0xda}, uint16(len(s))), s...)
	}
	number := func(n uint32) []byte { return binary.BigEndian.AppendUint32([]byte{0xce}, n) }
	versions := []byte{memberlist.ProtocolVersionMin, memberlist.ProtocolVersionMax, memberlist.ProtocolVersion2Compatible, 0, 0, 0}
	packet := slices.Concat(
		[]byte{labelMessage, byte(len(to.cfg.Cluster))}, []byte(to.cfg.Cluster), []byte{aliveMessage, 0x86},
		text("Incarnation"), number(math.MaxUint32), text("Node"), text(string(about.id)),
		text("Addr"), text(string(at.IP.To4())), text("Port"), number(uint32(at.Port)),
		text("Meta"), text(string(info.Encode())), text("Vsn"), text(string(versions)),
	)
	conn, err := net.Dial("udp", to.Addresses().Gossip)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	eventually(t, "gossip accepts the forged message", func() bool {
		_, _ = conn.Write(packet) // a lost datagram is sent again
		return accepted(to.gossip.Load().Peer(string(about.id)))
	})
}

// awaitAddresses waits until each node knows the true addresses of all nodes, and of no others.
func (c *testNodes) awaitAddresses() {
	c.t.Helper()
	for _, n := range c.nodes {
		eventually(c.t, n.cfg.ID+" knows the true addresses", func() bool {
			return slices.EqualFunc(n.Members(), c.nodes, func(m MemberStatus, o *testNode) bool {
				return m.GRPCAddress == o.cfg.GRPCAddress && m.RaftAddress == o.cfg.RaftAddress
			})
		})
	}
}

// Forged gossip about every node changes no address that is in use, and the cluster keeps deciding, also after a restart.
func TestForgedAddressesAreIgnored(t *testing.T) {
	t.Parallel()
	c := newTLSNodes(t, 3)
	c.ready()
	c.awaitAddresses()
	forger := ports.Must(t)
	forgeAll := func(to *testNode) {
		for _, about := range c.followers(to) {
			info := about.directory.ownInfo()
			info.GRPCAddress, info.RaftAddress, info.HTTPAddress = forger, forger, forger
			forgeAlive(t, to, about, info, func(p gossip.Peer, _ bool) bool { return p.GRPCAddress == forger })
		}
	}
	check := func() {
		t.Helper()
		for _, n := range c.nodes {
			leader, _ := n.Leader()
			used := []any{
				leader, n.Members(), n.members.Configuration(), n.describeSelf(), readEndpoints(n.cfg.DataDir), n.directory.Members(),
			}
			for _, o := range c.nodes {
				address, _ := n.directory.ServerAddr(o.id)
				used = append(used, address)
			}
			if text := fmt.Sprint(used); strings.Contains(text, forger) {
				t.Fatalf("%s uses the forged address %s: %s", n.cfg.ID, forger, text)
			}
		}
		c.must(fsm.Digest{})
	}
	for _, n := range c.nodes {
		forgeAll(n)
	}
	check()

	restarted := c.followers(c.leader())[0]
	restarted.halt()
	restarted.start()
	forgeAll(restarted)
	c.ready()
	c.awaitAddresses()
	check()
}

// Forged gossip that hides a node keeps it neither from being found nor from taking over leadership.
func TestForgedGossipCannotHideANode(t *testing.T) {
	t.Parallel()
	c := newTLSNodes(t, 3)
	leader := c.ready()
	c.awaitAddresses()
	hidden := c.followers(leader)[0]
	info := hidden.directory.ownInfo()
	info.Cluster = "elsewhere"
	for _, n := range c.followers(hidden) {
		forgeAlive(t, n, hidden, info, func(_ gossip.Peer, shown bool) bool { return !shown })
	}
	eventually(t, "the hidden node leads", func() bool {
		_ = c.leader().Transfer(t.Context(), hidden.cfg.ID) // A failed transfer is retried.
		return c.leader() == hidden
	})
	for _, n := range c.nodes {
		var l Leader
		eventually(t, n.cfg.ID+" knows the leader", func() bool {
			l, _ = n.Leader()
			return l.ID == hidden.cfg.ID
		})
		if l.Address != hidden.cfg.GRPCAddress {
			t.Errorf("%s has the address %q for the leader, want %q", n.cfg.ID, l.Address, hidden.cfg.GRPCAddress)
		}
	}
}

// A participant of gossip that lacks the certificate or the secret of a node does not become a server, although it answers
// at its raft address. Nor can it tell a node that it was removed.
func TestUnauthenticatedNodeIsIgnored(t *testing.T) {
	secrets := func(s string) func() [][]byte { return func() [][]byte { return [][]byte{[]byte(s)} } }
	for name, start := range map[string]func(*testing.T) *testNodes{
		"TLS": func(t *testing.T) *testNodes { return newTLSNodes(t, 1) },
		"secret": func(t *testing.T) *testNodes {
			return newTestNodes(t, 2, func(cfg *NodeConfig) { cfg.Secrets = secrets("right") })
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := start(t)
			n := c.ready()
			c.awaitAddresses()
			intruder := openTestNodes(t, 1, func(cfg *NodeConfig) {
				cfg.ID, cfg.GRPCAddress, cfg.Secrets = "intruder", "forged", secrets("wrong")
				cfg.Gossip.Join = []string{n.Addresses().Gossip}
			}).nodes[0]
			eventually(t, "the leader has judged the intruder", func() bool {
				return n.out.Count("does not authenticate", "intruder") > 0 || len(n.Members()) > len(c.nodes)
			})
			if used := fmt.Sprint(n.Members(), n.describeSelf(), n.directory.Members()); strings.Contains(used, "forged") {
				t.Errorf("the leader uses the intruder's address: %s", used)
			}

			intruder.stream.SetClusterID(n.directory.ownInfo().ClusterID)
			_ = intruder.stream.NotifyRemoved(t.Context(), n.id, n.cfg.RaftAddress) // only the effect matters
			if at := n.directory.RemovalNotifiedAt(); !at.IsZero() {
				t.Errorf("the intruder expelled the leader at %v", at)
			}
		})
	}
}

// skipAddressChange skips a test that changes the address of a server to which the leader is
// replicating, if it runs with -short, as it does under the race detector. hashicorp/raft v1.7.3
// reads the server's id in updateLastAppended without the lock under which startStopReplication
// overwrites it. The race is harmless, because the new id equals the old one.
func skipAddressChange(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("hashicorp/raft has a harmless data race when the address of a server changes")
	}
}

// All nodes come back at once at new addresses, as pods do. They know only the new gossip addresses.
func TestAllNodesMove(t *testing.T) {
	skipAddressChange(t)
	t.Parallel()
	c := newTLSNodes(t, 3)
	c.ready()
	c.stop()
	var seeds []string
	for _, n := range c.nodes {
		n.cfg.RaftAddress, n.cfg.GRPCAddress, n.cfg.Gossip.Bind = "", "moved-"+n.cfg.ID, ports.Must(t)
		seeds = append(seeds, n.cfg.Gossip.Bind)
	}
	for _, n := range c.nodes {
		n.cfg.Gossip.Join = seeds
		n.start()
	}
	c.ready()
	c.awaitAddresses()
	c.must(fsm.Digest{})
}

// A copy of a running node's data directory does not attract its traffic, although it has the right certificate. Once
// the original has stopped, the copy is a node that has moved.
func TestCopyDoesNotDisplaceRunningNode(t *testing.T) {
	skipAddressChange(t)
	t.Parallel()
	c := newTLSNodes(t, 3)
	c.ready()
	original, observer := c.nodes[2], c.nodes[0]
	original.halt()
	copied := &testNode{cluster: c, cfg: original.cfg}
	copied.cfg.DataDir = filepath.Join(t.TempDir(), "copy")
	if err := os.CopyFS(copied.cfg.DataDir, os.DirFS(original.cfg.DataDir)); err != nil {
		t.Fatal(err)
	}
	original.start()
	c.ready()
	c.awaitAddresses()

	copied.cfg.RaftAddress, copied.cfg.GRPCAddress, copied.cfg.Gossip.Bind = "", "copy", ports.Must(t)
	before, _ := observer.directory.entry(original.id)
	copied.start()
	defer copied.halt()
	eventually(t, "the observer has probed the original", func() bool {
		e, _ := observer.directory.entry(original.id)
		return e.answered.After(before.answered) || e.info.GRPCAddress == "copy"
	})
	if info, _ := observer.directory.lookup(original.id); info.GRPCAddress != original.cfg.GRPCAddress {
		t.Fatalf("the observer sends to %s, want %s", info.GRPCAddress, original.cfg.GRPCAddress)
	}
	original.halt()
	eventually(t, "the observer follows the move", func() bool {
		info, _ := observer.directory.lookup(original.id)
		return info.GRPCAddress == "copy"
	})
}
