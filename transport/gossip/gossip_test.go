package gossip

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/memberlist"
	"github.com/tkcoord/tkcoord/internal/loglimit"
	"github.com/tkcoord/tkcoord/internal/ports"
	"github.com/tkcoord/tkcoord/internal/testing/memnet"
	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
)

// unresolvable is a host name with an empty label, which a resolver rejects without sending a query.
const unresolvable = "no..host"

func testGossipConfig(id string, join ...string) Config {
	c := DefaultConfig()
	c.NodeID, c.Cluster, c.Site = id, "test", "here"
	c.Bind, c.Join = "127.0.0.1:0", join
	c.RaftAddress, c.GRPCAddress, c.HTTPAddress = "raft-"+id, "grpc-"+id, "http-"+id
	c.Version, c.LogVersion = "v1", 7
	c.JoinRetry = 20 * time.Millisecond
	c.Timing = rafttest.PatientGossip
	return c
}

// quickGossipConfig is testGossipConfig for tests that wait for a node to be declared dead.
func quickGossipConfig(id string, join ...string) Config {
	c := testGossipConfig(id, join...)
	c.Timing = rafttest.QuickGossip
	return c
}

// A testGossip runs until the test ends or stop is called.
type testGossip struct {
	*Gossip
	lines *rafttest.LogBuffer
	stop  func()
}

func startGossip(t testing.TB, cfg Config) testGossip {
	t.Helper()
	out := &rafttest.LogBuffer{}
	g, err := Open(cfg, out.Logger())
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		g.Run(ctx)
	}()
	stop := func() {
		cancel()
		<-done
		if err := g.Close(); err != nil {
			t.Error(err)
		}
	}
	t.Cleanup(func() {
		stop()
		if t.Failed() {
			t.Logf("log of %s:\n%s", cfg.NodeID, out)
		}
	})
	return testGossip{g, out, stop}
}

// expectOneLine waits until the node has logged a line that contains all the parts, and checks that
// it has logged only one.
func (g testGossip) expectOneLine(t testing.TB, parts ...string) {
	t.Helper()
	rafttest.PollUntil(t, fmt.Sprintf("a line with %q", parts), func() bool { return g.lines.Count(parts...) > 0 })
	if got := g.lines.Count(parts...); got != 1 {
		t.Errorf("%d lines contain %q, want 1", got, parts)
	}
}

// sees reports whether a node knows exactly these others and itself, as id or
// id:state where the state is not alive.
func (g testGossip) sees(want ...string) bool {
	var got []string
	for _, p := range g.Members() {
		s := p.ID
		if !p.Present() {
			s += ":" + p.State.String()
		}
		got = append(got, s)
	}
	return slices.Equal(got, want)
}

func TestGossipFindsOthers(t *testing.T) {
	t.Parallel() // it mostly waits
	a := startGossip(t, testGossipConfig("a"))
	b := startGossip(t, testGossipConfig("b", a.Address(), "127.0.0.1:1"))
	c := startGossip(t, testGossipConfig("c", b.Address()))
	for _, g := range []testGossip{a, b, c} {
		rafttest.PollUntil(t, "all see all", func() bool { return g.sees("a", "b", "c") })
	}
	p, ok := c.Peer("a")
	want := NodeInfo{
		Cluster: "test", Site: "here", RaftAddress: "raft-a", GRPCAddress: "grpc-a", HTTPAddress: "http-a", Version: "v1", LogVersion: 7,
	}
	if !ok || p.NodeInfo != want || p.Address != a.Address() {
		t.Errorf("c knows of a: %+v", p)
	}
	a.SetRaftState(true, true)
	if err := a.SetClusterID("id-1"); err != nil {
		t.Fatal(err)
	}
	want.HasState, want.Removed, want.ClusterID = true, true, "id-1"
	rafttest.PollUntil(t, "c receives the change at a", func() bool {
		changed := c.Changed()
		p, _ = c.Peer("a")
		if p.ClusterID != "" {
			return true
		}
		<-changed // a change must come, or the test hangs
		return false
	})
	if p.NodeInfo != want {
		t.Errorf("after the changes, c knows %+v of a, want %+v", p.NodeInfo, want)
	}
}

// newVirtualNetwork returns a function that starts a node with quickGossipConfig on a new host of one
// network in memory. It is for tests on virtual time, in which no probe times out because the machine is busy.
func newVirtualNetwork(t *testing.T) (start func(id string, join ...string) testGossip) {
	t.Cleanup(func() { time.Sleep(time.Minute) }) // Goroutines of memberlist outlast Close until their timers expire.
	network, hosts := memnet.New(memnet.Config{}), 0
	return func(id string, join ...string) testGossip {
		hosts++
		cfg, ip := quickGossipConfig(id, join...), fmt.Sprint("127.0.0.", hosts)
		cfg.Bind = ip + ":7702"
		transport, err := network.NewHost(ip).ListenGossip(cfg.Bind)
		if err != nil {
			t.Fatal(err)
		}
		cfg.Timing = func() *memberlist.Config {
			timing := rafttest.QuickGossip()
			timing.Transport = transport
			return timing
		}
		return startGossip(t, cfg)
	}
}

// The test runs on virtual time, because a node that stalls is declared dead before it can leave.
func TestGossipDeadAndLeft(t *testing.T) { synctest.Test(t, testGossipDeadAndLeft) }

func testGossipDeadAndLeft(t *testing.T) {
	start := newVirtualNetwork(t)
	a := start("a")
	b := start("b", a.Address())
	c := start("c", a.Address())
	for _, g := range []testGossip{a, b, c} {
		rafttest.PollUntil(t, "all see all", func() bool { return g.sees("a", "b", "c") })
	}
	if err := b.Leave(6 * time.Second); err != nil {
		t.Error(err)
	}
	if !b.sees("a", "b:left", "c") {
		t.Errorf("b sees %+v after leaving", b.Members())
	}
	b.SetRaftState(true, false) // must not hang or come back
	b.stop()
	rafttest.PollUntil(t, "b left", func() bool { return a.sees("a", "b:left", "c") && c.sees("a", "b:left", "c") })
	c.stop()
	rafttest.PollUntil(t, "c dead", func() bool { return a.sees("a", "b:left", "c:dead") })
	if err := b.Leave(time.Second); err != nil { // after Close
		t.Error(err)
	}
	// memberlist has forgotten both by now, or will: the same nodes come back at
	// other addresses, and find the others.
	b2 := start("b", a.Address())
	c2 := start("c", a.Address())
	for _, g := range []testGossip{a, b2, c2} {
		rafttest.PollUntil(t, "both are back", func() bool { return g.sees("a", "b", "c") })
	}
}

// A node that starts before its seeds, or loses all others, goes on trying.
func TestGossipKeepsTrying(t *testing.T) {
	t.Parallel() // it mostly waits
	seed := ports.Must(t)
	a := startGossip(t, quickGossipConfig("a", seed, unresolvable+":1"))
	a.expectOneLine(t, "WARN", "not reached", seed)
	a.expectOneLine(t, "WARN", "not resolved", unresolvable)
	cfg := quickGossipConfig("b", seed)
	cfg.Bind = seed
	b := startGossip(t, cfg)
	rafttest.PollUntil(t, "joined", func() bool { return a.sees("a", "b") && b.sees("a", "b") })
	b.stop()
	rafttest.PollUntil(t, "b dead", func() bool { return a.sees("a", "b:dead") })
	cfg.Join = nil
	b = startGossip(t, cfg) // has no seed: it is a that must find it
	rafttest.PollUntil(t, "joined again", func() bool { return a.sees("a", "b") && b.sees("a", "b") })
}

func TestGossipRefusesOtherClusters(t *testing.T) {
	t.Parallel() // it mostly waits
	t.Run("another site of the same cluster", func(t *testing.T) {
		a := startGossip(t, testGossipConfig("a"))
		cfg := testGossipConfig("b", a.Address())
		cfg.Site = "there"
		b := startGossip(t, cfg)
		rafttest.PollUntil(t, "both accept", func() bool { return len(a.Members()) == 2 && len(b.Members()) == 2 })
	})
	t.Run("cluster id", func(t *testing.T) {
		cfg := testGossipConfig("a")
		cfg.ClusterID = "ours"
		a := startGossip(t, cfg)
		cfg = testGossipConfig("b", a.Address())
		cfg.ClusterID = "theirs"
		b := startGossip(t, cfg)
		for _, g := range []testGossip{a, b} {
			rafttest.PollUntil(t, "both refuse", func() bool {
				return g.lines.Count("WARN", "node refused", "another cluster of the same name") > 0
			})
		}
		if !a.sees("a") || !b.sees("b") {
			t.Errorf("a sees %v, b %v", a.Members(), b.Members())
		}
	})
	t.Run("cluster name", func(t *testing.T) {
		a := startGossip(t, testGossipConfig("a"))
		cfg := testGossipConfig("b", a.Address())
		cfg.Cluster = "other"
		b := startGossip(t, cfg)
		a.expectOneLine(t, "WARN", "unacceptable label")
		b.expectOneLine(t, "WARN", "do cluster name and secret key agree")
	})
	t.Run("secret key", func(t *testing.T) {
		cfg := testGossipConfig("a")
		cfg.SecretKeys = gossipKeys(1)
		a := startGossip(t, cfg)
		b := startGossip(t, testGossipConfig("b", a.Address()))
		cfg = testGossipConfig("c", a.Address())
		cfg.SecretKeys = gossipKeys(1)
		c := startGossip(t, cfg)
		rafttest.PollUntil(t, "who has the key joins", func() bool { return a.sees("a", "c") && c.sees("a", "c") })
		b.expectOneLine(t, "WARN", "encryption is not configured")
		if !b.sees("b") {
			t.Errorf("b sees %v without the key", b.Members())
		}
	})
}

// gossipKeys returns keys that are made of these numbers.
func gossipKeys(numbers ...byte) func() [][]byte {
	return func() (all [][]byte) {
		for _, n := range numbers {
			all = append(all, bytes.Repeat([]byte{n}, 32))
		}
		return all
	}
}

// A key can be rotated without interrupting gossip: the new key is added everywhere, then made
// primary, and then the old key is removed. A node with only the old key is excluded after that.
func TestGossipKeyChanges(t *testing.T) {
	t.Parallel() // it mostly waits
	var keys atomic.Value
	keys.Store(gossipKeys(1))
	changing := func() [][]byte { return keys.Load().(func() [][]byte)() }
	cfg := testGossipConfig("a")
	cfg.SecretKeys = changing
	a := startGossip(t, cfg)
	cfg = testGossipConfig("b", a.Address())
	cfg.SecretKeys = changing
	b := startGossip(t, cfg)
	rafttest.PollUntil(t, "a and b", func() bool { return a.sees("a", "b") && b.sees("a", "b") })
	for _, next := range [][]byte{{1, 2}, {2, 1}, {2}} {
		keys.Store(gossipKeys(next...))
		rafttest.PollUntil(t, fmt.Sprintf("both have the keys %v", next), func() bool {
			for _, g := range []testGossip{a, b} {
				if !slices.EqualFunc(g.ring.GetKeys(), changing(), bytes.Equal) {
					return false
				}
			}
			return true
		})
	}
	cfg = testGossipConfig("c", a.Address())
	cfg.SecretKeys = gossipKeys(2)
	c := startGossip(t, cfg)
	cfg = testGossipConfig("d", a.Address())
	cfg.SecretKeys = gossipKeys(1)
	d := startGossip(t, cfg)
	rafttest.PollUntil(t, "the new key is good", func() bool { return a.sees("a", "b", "c") && c.sees("a", "b", "c") })
	rafttest.PollUntil(t, "the node with the old key logs a warning", func() bool {
		return d.lines.Count("WARN", "no installed keys could decrypt") > 0
	})
	if !d.sees("d") || !a.sees("a", "b", "c") {
		t.Errorf("with the old key d sees %v, and a %v", d.Members(), a.Members())
	}
}

// Two clusters with the same name were bootstrapped separately, and meet while one of their nodes
// has not learned its cluster id yet.
func TestGossipOtherClusterFoundLater(t *testing.T) {
	t.Parallel() // it mostly waits
	a := startGossip(t, quickGossipConfig("a"))
	b := startGossip(t, quickGossipConfig("b", a.Address()))
	c := startGossip(t, quickGossipConfig("c", a.Address()))
	for _, g := range []testGossip{a, b, c} {
		rafttest.PollUntil(t, "all see all", func() bool { return g.sees("a", "b", "c") })
	}
	a.SetClusterID("ours")
	b.SetClusterID("theirs")
	rafttest.PollUntil(t, "apart", func() bool { return a.sees("a", "c") && b.sees("b", "c") })
	c.SetClusterID("ours")
	rafttest.PollUntil(t, "b is alone", func() bool { return a.sees("a", "c") && b.sees("b") && c.sees("a", "c") })
	// b restarts without its data and may join.
	b.stop()
	rafttest.PollUntil(t, "b is found dead", func() bool {
		a.mu.Lock()
		defer a.mu.Unlock()
		return a.peers["b"].State == Dead
	})
	b = startGossip(t, quickGossipConfig("b", a.Address()))
	for _, g := range []testGossip{a, b, c} {
		rafttest.PollUntil(t, "all see all again", func() bool { return g.sees("a", "b", "c") })
	}
}

// The test runs on virtual time, because a duplicate that stalls during its probes looks like a node that has moved.
func TestGossipRefusesSameID(t *testing.T) { synctest.Test(t, testGossipRefusesSameID) }

func testGossipRefusesSameID(t *testing.T) {
	start := newVirtualNetwork(t)
	a := start("a")
	b := start("b", a.Address())
	rafttest.PollUntil(t, "a and b", func() bool { return a.sees("a", "b") && b.sees("a", "b") })
	impostor := start("a", a.Address())
	for _, g := range []testGossip{a, impostor} {
		g.expectOneLine(t, "ERROR", "two nodes have one id", a.Address(), impostor.Address())
	}
	if p, _ := b.Peer("a"); p.Address != a.Address() {
		t.Errorf("b knows a at %s, want %s", p.Address, a.Address())
	}
}

// A node that is killed and restarts at another address is not reported as two nodes with one id.
func TestGossipAcceptsMovedNode(t *testing.T) {
	t.Parallel() // it mostly waits
	b := startGossip(t, testGossipConfig("b"))
	// Nothing reads from this socket, as nothing does at the former address of a pod.
	old, err := net.ListenUDP("udp", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer old.Close()
	a := startGossip(t, testGossipConfig("a", b.Address()))
	before := &memberlist.Node{Name: "a", Addr: net.IPv4(127, 0, 0, 1), Port: netip.MustParseAddrPort(old.LocalAddr().String()).Port()}
	delegate{b.Gossip}.NotifyConflict(before, a.list.LocalNode())
	delegate{a.Gossip}.NotifyConflict(a.list.LocalNode(), before)
	for _, g := range []testGossip{a, b} {
		g.expectOneLine(t, "INFO", "has changed its address")
		if g.lines.Count("ERROR", "two nodes have one id") > 0 {
			t.Error("a node that has moved is reported as a duplicate")
		}
	}
}

func TestGossipConfigValidate(t *testing.T) {
	valid := testGossipConfig("a")
	if err := valid.Validate(); err != nil {
		t.Fatal(err)
	}
	bad := Config{SecretKeys: func() [][]byte { return [][]byte{[]byte("short")} }, ClusterID: strings.Repeat("i", 48)}
	err := bad.Validate()
	for _, want := range []string{
		"no node id", "cluster name of 0 bytes", "no raft address", "secret key of 5 bytes", "cluster id of 48", "join retry", "no timing",
	} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Validate() = %v, lacks %q", err, want)
		}
	}
	for _, bind := range []string{"nonsense", "127.0.0.1", unresolvable + ":1", "127.0.0.1:99999"} {
		c := valid
		c.Bind = bind
		if g, err := Open(c, slog.New(slog.DiscardHandler)); err == nil {
			g.Close()
			t.Errorf("listens on %q", bind)
		}
	}
}

func TestGossipForgetsTheLongestGone(t *testing.T) {
	g := &Gossip{peers: map[string]*peerRecord{}}
	start := time.Now()
	for i := range maxGone + 2 {
		id := fmt.Sprint(i)
		g.peers[id] = &peerRecord{Peer: Peer{ID: id, State: Dead, Since: start.Add(time.Duration(i))}}
		delegate{g}.evictOldestGone()
	}
	g.peers["here"] = &peerRecord{Peer: Peer{ID: "here"}}
	delegate{g}.evictOldestGone()
	_, first := g.peers["0"]
	_, third := g.peers["2"]
	if len(g.peers) != maxGone+1 || first || !third {
		t.Errorf("%d remembered, 0 among them: %v, 2: %v", len(g.peers), first, third)
	}
}

// The test feeds in log lines of memberlist 0.6.0, and checks which of them are logged at level
// info or above.
func TestGossipLines(t *testing.T) {
	out := &rafttest.LogBuffer{}
	w := logWriter{out.Logger(), loglimit.New(out.Logger()), nil}
	for _, line := range []string{
		"[DEBUG] memberlist: Stream connection from=127.0.0.1:1\n",
		"[INFO] memberlist: Suspect b has failed, no acks received\n",
		"[WARN] memberlist: Refuting a suspect message (from: b)\n",
		"[WARN] memberlist: Was able to connect to b over TCP but UDP probes failed, network may be misconfigured\n",
		"[ERR] memberlist: Failed to receive: EOF from=127.0.0.1:1\n",
		"[ERR] memberlist: Failed to receive: EOF from=127.0.0.1:2\n",
	} {
		if n, err := w.Write([]byte(line)); n != len(line) || err != nil {
			t.Errorf("Write = %d, %v", n, err)
		}
	}
	if all := out.Count(""); all != 2 || out.Count("level=WARN", "UDP probes failed") != 1 ||
		out.Count("level=WARN", `text="Failed to receive: EOF from=127.0.0.1:1"`) != 1 {
		t.Errorf("logged:\n%s", out)
	}
}

// Gossip about a node of another cluster is a name conflict only if that node still runs.
func TestNameConflictNeedsALiveNode(t *testing.T) {
	t.Parallel() // it mostly waits
	cfg := testGossipConfig("a")
	cfg.ClusterID = "ours"
	a, err := Open(cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	defer a.Close()
	b := startGossip(t, testGossipConfig("b/new"))
	isConflict := func(id string) bool {
		info, at := NodeInfo{Cluster: cfg.Cluster, ClusterID: "theirs"}, netip.MustParseAddrPort(b.Address())
		if (delegate{a}).NotifyAlive(&memberlist.Node{Name: id, Addr: at.Addr().AsSlice(), Port: at.Port(), Meta: info.Encode()}) == nil {
			t.Fatal("the node is not refused")
		}
		a.confirmNameConflict(t.Context(), <-a.foreignNodes)
		return a.NameConflict() != ""
	}
	if isConflict("b/old") {
		t.Errorf("a node that was replaced at its address is a conflict: %s", a.NameConflict())
	}
	rafttest.PollUntil(t, "a node that runs is a conflict", func() bool { return isConflict("b/new") })
}
