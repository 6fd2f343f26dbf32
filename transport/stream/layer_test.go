package stream

import (
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/security/preauth"
	"github.com/tkcoord/tkcoord/internal/testing/catest"
	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
)

// A testStream is a stream layer with its log and what it accepted.
type testStream struct {
	*Layer
	log      *rafttest.LogBuffer
	accepted chan net.Conn
}

func openTLS(t testing.TB, f pki.Files) *pki.TLS {
	t.Helper()
	id, err := f.Open(slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	return id
}

// testStreamConfig is that of a node of cluster "test" on a free local port.
func testStreamConfig(t testing.TB, id raft.ServerID, files pki.Files, log io.Writer) Config {
	t.Helper()
	c := DefaultConfig()
	var err error
	c.Listener, err = net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	c.ID, c.Cluster, c.Log = id, "test", slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelDebug}))
	if files != (pki.Files{}) {
		id := openTLS(t, files)
		c.ServerTLS, c.ClientTLS = id.ServerConfig(), id.ClientConfig()
	}
	return c
}

func newTestStream(t testing.TB, id raft.ServerID, files pki.Files, setup func(*Config)) *testStream {
	t.Helper()
	ts := &testStream{log: &rafttest.LogBuffer{}, accepted: make(chan net.Conn, 100)}
	c := testStreamConfig(t, id, files, ts.log)
	if setup != nil {
		setup(&c)
	}
	var err error
	ts.Layer, err = NewLayer(c)
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			conn, err := ts.Accept()
			if err != nil {
				return
			}
			ts.accepted <- conn
		}
	}()
	t.Cleanup(func() {
		if err := ts.Close(); err != nil {
			t.Error(err)
		}
		<-done
	})
	return ts
}

func (s *testStream) dial(to *testStream, as raft.ServerID) (net.Conn, error) {
	return s.Dial(target(as, raft.ServerAddress(to.Addr().String())), 30*time.Second)
}

// echo checks that two ends are connected.
func echo(t *testing.T, a, b net.Conn) {
	t.Helper()
	if _, err := a.Write([]byte("raft")); err != nil {
		t.Fatal(err)
	}
	got := make([]byte, 4)
	if _, err := io.ReadFull(b, got); err != nil || string(got) != "raft" {
		t.Fatalf("read %q, %v", got, err)
	}
}

func TestStreamHandshake(t *testing.T) {
	dir, other := t.TempDir(), t.TempDir()
	n1, n2, n3 := catest.Node(t, dir, "n1"), catest.Node(t, dir, "n2"), catest.Node(t, dir, "n3")
	client, stranger := catest.Client(t, dir, "n1"), catest.Node(t, other, "n1")
	cluster := func(name, id string) func(*Config) {
		return func(c *Config) { c.Cluster, c.ClusterID = name, id }
	}
	type end struct {
		id    raft.ServerID
		files pki.Files
		setup func(*Config)
	}
	for _, tt := range []struct {
		name     string
		from, to end
		as       raft.ServerID // whom the dialler wants
		dialler  string        // what its error says; empty if all is well
		acceptor string        // what the other's log says
	}{
		{"plain", end{id: "n1"}, end{id: "n2"}, "n2", "", ""},
		{"tls", end{"n1", n1, nil}, end{"n2", n2, nil}, "n2", "", ""},
		{"a new incarnation, same certificate", end{"n1/4", n1, nil}, end{"n2/9", n2, nil}, "n2/9", "", ""},
		{"same cluster id", end{"n1", n1, cluster("test", "7f")}, end{"n2", n2, cluster("test", "7f")}, "n2", "", ""},
		{"one does not know its cluster id", end{"n1", n1, nil}, end{"n2", n2, cluster("test", "7f")}, "n2", "", ""},

		{"another cluster", end{"n1", pki.Files{}, cluster("prod", "")}, end{id: "n2"}, "n2",
			`n2 belongs to cluster "test", n1 to "prod"`, `n1 belongs to cluster \"prod\", n2 to \"test\"`},
		{"another cluster of that name", end{"n1", n1, cluster("test", "7f")}, end{"n2", n2, cluster("test", "80")}, "n2",
			"n2 belongs to cluster test with id 80", "n1 belongs to cluster test with id 7f"},
		{"the generation before", end{"n1", n1, cluster("test", "7f")}, end{"n2", n2, cluster("test", "7f+5")}, "n2",
			"was recovered without", "was recovered without"},
		{"another node at this address", end{id: "n1"}, end{id: "n2"}, "n3", "this is n2, not n3", "this is n2, not n3"},
		{"the incarnation before", end{id: "n1"}, end{id: "n2/9"}, "n2/8", "this is n2/9, not n2/8", "this is n2/9, not n2/8"},
		{"itself", end{id: "n1"}, end{id: "n1"}, "n1", "both ends are n1", "both ends are n1"},
		{"no name", end{id: "n1", setup: func(c *Config) { c.ID = "n1" }}, end{id: "n2"}, "", "does not name a server", ""},

		{"certificate of another node at the dialler", end{"n1", n3, nil}, end{"n2", n2, nil}, "n2",
			"the certificate of n1 is for n3.test.tkcoord", "the certificate of n1 is for n3.test.tkcoord"},
		{"certificate of another node at the acceptor", end{"n1", n1, nil}, end{"n2", n3, nil}, "n2", "n3.test.tkcoord", "bad certificate"},
		{"certificate of a client", end{"n1", client, nil}, end{"n2", n2, nil}, "n2", "the certificate of n1 is for ",
			"the certificate of n1 is for "},
		{"another authority", end{"n1", stranger, nil}, end{"n2", n2, nil}, "n2", "unknown authority", "bad certificate"},
		{"no TLS at the dialler", end{id: "n1"}, end{"n2", n2, nil}, "n2", "", "first record does not look like a TLS handshake"},
		{"no TLS at the acceptor", end{"n1", n1, nil}, end{id: "n2"}, "n2", "does not look like a TLS handshake", "not a tkcoord node"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			from, to := newTestStream(t, tt.from.id, tt.from.files, tt.from.setup), newTestStream(t, tt.to.id, tt.to.files, tt.to.setup)
			conn, err := from.dial(to, tt.as)
			if tt.dialler == "" && tt.acceptor == "" {
				if err != nil {
					t.Fatal(err)
				}
				echo(t, conn, <-to.accepted)
				return
			}
			if err == nil || !strings.Contains(err.Error(), tt.dialler) {
				t.Errorf("Dial = %v, want %q", err, tt.dialler)
			}
			rafttest.PollUntil(t, "the acceptor logs the reason", func() bool { return strings.Contains(to.log.String(), tt.acceptor) })
			if strings.Contains(t.Name(), "_before") && len(to.cfg.Handshakes.Entries()) > 0 {
				t.Error("the replacement of a disk, or a recovery, counts as a failed handshake")
			}
			if len(to.accepted) > 0 {
				t.Error("the connection was accepted")
			}
		})
	}
}

// Each end checks the peer's hello itself, and does not rely on the other end's checks.
func TestStreamRefusalReason(t *testing.T) {
	n1 := hello{cluster: "test", from: "n1"}
	with := func(change func(*hello)) hello {
		h := hello{cluster: "test", from: "n2", to: "n1"}
		change(&h)
		return h
	}
	for _, tt := range []struct {
		name   string
		mine   hello
		theirs hello
		want   string
	}{
		{"acceptor, all well", n1, with(func(h *hello) {}), ""},
		{"acceptor, another was meant", n1, with(func(h *hello) { h.to = "n3" }), "this is n1, not n3"},
		{"acceptor, nobody was meant", n1, with(func(h *hello) { h.to = "" }), "this is n1, not "},
		{"dialler, all well", hello{cluster: "test", from: "n1", to: "n2"}, with(func(h *hello) { h.to = "" }), ""},
		{"dialler, another answers", hello{cluster: "test", from: "n1", to: "n3"}, with(func(h *hello) { h.to = "" }),
			"this is n2, not n3"},
		{"too old for the cluster version", hello{cluster: "test", from: "n1", newest: 3, clusterVersion: 3},
			with(func(h *hello) { h.newest = 2 }),
			"n2 reads log formats up to 2, the cluster version is 3: upgrade it"},
		{"this node is too old", hello{cluster: "test", from: "n1", newest: 2, clusterVersion: 2}, with(func(h *hello) {
			h.newest, h.clusterVersion = 3, 3
		}),
			"n1 reads log formats up to 2, the cluster version is 3: upgrade it"},
		{"newer than the cluster version", hello{cluster: "test", from: "n1", newest: 2, clusterVersion: 2},
			with(func(h *hello) { h.newest, h.clusterVersion = 3, 2 }), ""},
		{"no name", n1, with(func(h *hello) { h.from = "" }), `node "": use`},
		{"no proper name", n1, with(func(h *hello) { h.from = "n2.prod" }), `node "n2.prod": use`},
	} {
		if got := refusalReason(tt.mine, tt.theirs, nil); !strings.HasPrefix(got, tt.want) || tt.want == "" && got != "" {
			t.Errorf("%s: judge = %q, want %q", tt.name, got, tt.want)
		}
	}
}

// Refusals that both sides explain are ErrRefused, so that a node can tell them
// from a network that is down.
func TestStreamRefusedError(t *testing.T) {
	from, to := newTestStream(t, "n1", pki.Files{}, nil), newTestStream(t, "n2", pki.Files{}, nil)
	if _, err := from.dial(to, "n3"); !errors.Is(err, ErrRefused) {
		t.Errorf("Dial = %v, want ErrRefused", err)
	}
	to.Close()
	if _, err := from.dial(to, "n2"); err == nil || errors.Is(err, ErrRefused) {
		t.Errorf("Dial of nobody = %v, want another error than ErrRefused", err)
	}
}

// Peers that connect and send nothing do not count against MaxStreams, and are disconnected after the
// handshake timeout.
func TestStreamSilentPeers(t *testing.T) {
	n1 := newTestStream(t, "n1", pki.Files{}, nil)
	n2 := newTestStream(t, "n2", pki.Files{}, func(c *Config) { c.MaxStreams = 1 })
	silent := func(to *testStream) net.Conn {
		c, err := net.Dial("tcp", to.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { c.Close() })
		return c
	}
	for range 3 {
		if _, err := readHello(silent(n2)); err != nil {
			t.Fatal(err)
		}
	}
	conn, err := n1.dial(n2, "n2")
	if err != nil {
		t.Fatalf("dial beside silent peers: %v", err)
	}
	echo(t, conn, <-n2.accepted)

	// No handshake has to succeed at n3, so its timeout can be short.
	n3 := newTestStream(t, "n3", pki.Files{}, func(c *Config) { c.HandshakeTimeout = 50 * time.Millisecond })
	c := silent(n3)
	c.SetReadDeadline(time.Now().Add(preauth.Timeout / 2))
	if _, err := io.Copy(io.Discard, c); errors.Is(err, os.ErrDeadlineExceeded) { // The layer writes its hello first.
		t.Error("a silent connection is still open")
	}
}

func TestStreamLimit(t *testing.T) {
	n1 := newTestStream(t, "n1", pki.Files{}, nil)
	n2 := newTestStream(t, "n2", pki.Files{}, func(c *Config) { c.MaxStreams = 2 })
	var accepted net.Conn
	for range 2 {
		if _, err := n1.dial(n2, "n2"); err != nil {
			t.Fatal(err)
		}
		accepted = <-n2.accepted
	}
	if _, err := n1.dial(n2, "n2"); err == nil {
		t.Error("a third stream was accepted, want at most 2")
	}
	accepted.Close()
	if _, err := n1.dial(n2, "n2"); err != nil {
		t.Errorf("dial after a stream was closed: %v", err)
	}
}

// closedBy reports whether the other end of a connection closed it.
func closedBy(t *testing.T, c net.Conn, within time.Duration) bool {
	t.Helper()
	c.SetReadDeadline(time.Now().Add(within))
	_, err := c.Read(make([]byte, 1))
	var timeout net.Error
	return err != nil && !(errors.As(err, &timeout) && timeout.Timeout())
}

// Whichever of two nodes learns first that they belong to different clusters, their connections are
// closed and new ones are refused.
func TestStreamClusterID(t *testing.T) {
	n1, n2, n3 := newTestStream(t, "n1", pki.Files{}, nil), newTestStream(t, "n2", pki.Files{}, nil),
		newTestStream(t, "n3", pki.Files{}, nil)
	n3.SetClusterID("7f")
	toN2, err := n1.dial(n2, "n2")
	if err != nil {
		t.Fatal(err)
	}
	n1.SetClusterID("7f") // n2 does not know yet: ask it again
	if !closedBy(t, <-n2.accepted, 5*time.Second) {
		t.Error("a stream to a node that did not know its cluster is kept")
	}
	toN2.Close()
	toN2, err = n1.dial(n2, "n2")
	if err != nil {
		t.Fatalf("dial a node that does not know its cluster: %v", err)
	}
	toN3, err := n1.dial(n3, "n3")
	if err != nil {
		t.Fatal(err)
	}
	n2.SetClusterID("80")
	if !closedBy(t, toN2, 5*time.Second) {
		t.Error("a stream from another cluster is kept")
	}
	if _, err := n1.dial(n2, "n2"); !errors.Is(err, ErrRefused) {
		t.Errorf("dial another cluster = %v, want ErrRefused", err)
	}
	n1.SetClusterID("7f")
	if closedBy(t, toN3, 50*time.Millisecond) {
		t.Error("a stream within the cluster was closed")
	}
}

// A handshake fails if the cluster id becomes known while it is in progress.
func TestStreamClusterIDDuringHandshake(t *testing.T) {
	n1 := newTestStream(t, "n1", pki.Files{}, nil)
	c := &stream{layer: n1.Layer}
	id, err := n1.add(c)
	if err != nil {
		t.Fatal(err)
	}
	n1.SetClusterID("7f")
	err = n1.establish(c, hello{clusterID: id}, hello{})
	if !errors.Is(err, ErrRefused) {
		t.Errorf("establish = %v, want ErrRefused", err)
	}
	conn, _ := net.Pipe()
	n1.recordFailure(n1.cfg.Handshakes.Watch(handshake.Raft, conn), hello{}, err)
	if failures := n1.cfg.Handshakes.Entries(); len(failures) > 0 {
		t.Errorf("the peer counts as one of another cluster: %+v", failures)
	}
	n1.mu.Lock()
	delete(n1.streams, c)
	n1.mu.Unlock()
}

// A stream ends when the authority of the peer's certificate is no longer trusted, whichever end
// dialled.
func TestStreamEndsWithTrustInItsPeer(t *testing.T) {
	t.Parallel()
	dir, otherDir := t.TempDir(), t.TempDir()
	files := catest.Node(t, dir, "n1")
	trust := openTLS(t, files)
	n1 := newTestStream(t, "n1", files, func(c *Config) { c.Trust = trust })
	n2 := newTestStream(t, "n2", catest.Node(t, dir, "n2"), nil)
	if _, err := n1.dial(n2, "n2"); err != nil {
		t.Fatal(err)
	}
	toN1, err := n2.dial(n1, "n1")
	if err != nil {
		t.Fatal(err)
	}
	other := catest.Node(t, otherDir, "n1")
	if err := errors.Join(os.Rename(other.Key, files.Key), os.Rename(other.Cert, files.Cert), os.Rename(other.CA, files.CA)); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]net.Conn{"dialled": <-n2.accepted, "accepted": toN1} {
		if !closedBy(t, c, time.Minute) {
			t.Errorf("n1 keeps the stream that it %s", name)
		}
	}
}

func TestStreamClose(t *testing.T) {
	n1, n2 := newTestStream(t, "n1", pki.Files{}, nil), newTestStream(t, "n2", pki.Files{}, nil)
	first, err := n1.dial(n2, "n2")
	if err != nil {
		t.Fatal(err)
	}
	n2.CloseStreams()
	if !closedBy(t, first, 5*time.Second) {
		t.Error("CloseStreams left a stream open")
	}
	second, err := n1.dial(n2, "n2")
	if err != nil {
		t.Fatalf("dial after CloseStreams: %v", err)
	}
	silent, err := net.Dial("tcp", n2.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	if _, err := readHello(silent); err != nil { // The handshake is under way.
		t.Fatal(err)
	}
	n2.Close() // and again at the end of the test
	if !closedBy(t, second, 5*time.Second) {
		t.Error("Close left a stream open")
	}
	if _, err := n2.Dial("n1@127.0.0.1:1", time.Second); err == nil {
		t.Error("Dial after Close = nil")
	}
}

func TestStreamConfigValidate(t *testing.T) {
	listen := func() net.Listener {
		l, err := net.Listen("tcp", "0.0.0.0:0")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { l.Close() })
		return l
	}
	for _, tt := range []struct {
		name  string
		setup func(*Config)
		want  string
	}{
		{"peers cannot dial 0.0.0.0", func(c *Config) { c.Advertise = "" }, "advertise another address"},
		{"nothing", func(c *Config) { *c = Config{} }, "no listener"},
		{"bad id", func(c *Config) { c.ID = "n1@x" }, "must not contain @"},
		{"bad cluster", func(c *Config) { c.Cluster = "a.b" }, `cluster "a.b"`},
		{"half TLS", func(c *Config) { c.ServerTLS = openTLS(t, catest.Node(t, t.TempDir(), "n1")).ServerConfig() }, "TLS for one end"},
		{"fine", func(c *Config) {}, ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			c := DefaultConfig()
			c.Listener, c.ID, c.Cluster, c.Advertise = listen(), "n1", "test", "db.example:7701"
			tt.setup(&c)
			s, err := NewLayer(c)
			if tt.want == "" {
				if err != nil || s.Addr().String() != "db.example:7701" || s.Addr().Network() != "tcp" {
					t.Errorf("NewStreamLayer = %v, %v", s.Addr(), err)
				}
			} else if err == nil || !strings.Contains(err.Error(), tt.want) {
				t.Errorf("NewStreamLayer = %v, want %q", err, tt.want)
			}
		})
	}
}
