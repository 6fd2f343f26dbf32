package server_test

import (
	"bytes"
	"crypto/tls"
	"io"
	"maps"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/memberlist"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/testing/catest"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
)

var listenerPorts = map[string]string{"grpc": "7700", "raft": "7701", "gossip": "7702", "http": "7703", "envoy": "7704", "api": "7705"}

// A handshakeTest is a node with all listeners.
type handshakeTest struct {
	*testing.T
	cluster *testcluster.Cluster
}

// newHandshakeTest starts a node. It uses TLS unless certs, the directory of its authority, is empty.
func newHandshakeTest(t *testing.T, certs string) *handshakeTest {
	cluster := testcluster.NewCluster(t, "", testcluster.WithServerConfig(func(cfg *server.Config) {
		host, _, _ := net.SplitHostPort(cfg.GRPCAddress)
		cfg.HTTPAddress = net.JoinHostPort(host, listenerPorts["http"])
		cfg.Node.Gossip.SecretKeys = func() [][]byte { return [][]byte{bytes.Repeat([]byte{1}, 16)} }
		if certs != "" {
			cfg.GRPCTLS = openTLS(t, catest.Node(t, certs, cfg.Node.ID, host))
			cfg.Node.TLS = cfg.GRPCTLS
		}
	}))
	time.Sleep(time.Second) // The Envoy listener opens shortly after the node is ready.
	return &handshakeTest{t, cluster}
}

func openTLS(t *testing.T, files pki.Files) *pki.TLS {
	t.Helper()
	opened, err := files.Open(nil)
	if err != nil {
		t.Fatal(err)
	}
	return opened
}

// counts returns the series of tkcoord_handshake_failures_total, by "listener cause".
func (t *handshakeTest) counts() map[string]int {
	t.Helper()
	families, err := t.cluster.Nodes[0].Server().Gatherer().Gather()
	if err != nil {
		t.Fatal(err)
	}
	all := make(map[string]int)
	for _, f := range families {
		for _, m := range f.Metric {
			switch f.GetName() {
			case "tkcoord_handshake_failures_total":
				all[m.Label[1].GetValue()+" "+m.Label[0].GetValue()] = int(m.Counter.GetValue())
			case "tkcoord_envoy_refused_total":
				all["envoy role"] = int(m.Counter.GetValue())
			}
		}
	}
	return all
}

// attempt lets client use a new connection to a listener, and checks that this counts exactly one
// failure with the cause, or none if cause is empty.
func (t *handshakeTest) attempt(listener, cause string, client func(net.Conn)) {
	t.Helper()
	want := t.counts()
	if _, exists := want[listener+" "+cause]; exists {
		want[listener+" "+cause]++
	} else if cause != "" {
		t.Fatalf("%s has no series for the cause %s before the first failure", listener, cause)
	}
	host, _, _ := net.SplitHostPort(t.cluster.Nodes[0].Server().GRPCAddr().String())
	conn, err := t.cluster.HTTPClient().Transport.(*http.Transport).DialContext(t.Context(), "tcp", host+":"+listenerPorts[listener])
	if err != nil {
		t.Fatal(err)
	}
	_ = conn.SetDeadline(time.Now().Add(100 * time.Millisecond))
	client(conn)
	time.Sleep(100 * time.Millisecond)
	_ = conn.Close()
	time.Sleep(100 * time.Millisecond)
	if got := t.counts(); !maps.Equal(got, want) {
		maps.DeleteFunc(got, func(series string, n int) bool { return n == want[series] })
		t.Errorf("%s, want the cause %q: these counts are wrong: %v", listener, cause, got)
	}
}

func send(text string) func(net.Conn) {
	return func(conn net.Conn) { _, _ = io.WriteString(conn, text) }
}

// speakTLS returns a client that makes a TLS handshake. adjust changes its configuration.
func speakTLS(t *testing.T, files pki.Files, adjust func(*tls.Config)) func(net.Conn) {
	cfg := openTLS(t, files).ClientConfig()
	cfg.ServerName, cfg.NextProtos = "n1.test.tkcoord", []string{"h2"}
	if adjust != nil {
		adjust(cfg)
	}
	return func(conn net.Conn) { _ = tls.Client(conn, cfg).Handshake() }
}

const (
	http2Preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
	http1Request = "GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"
)

func TestFailedHandshakesWithTLS(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		certs, foreignCerts := t.TempDir(), t.TempDir()
		node := newHandshakeTest(t, certs)
		valid := catest.Client(t, certs, "shop")
		expired, err := ca.IssueClient(ca.Request{Dir: certs, Cluster: "test", Name: "old", Validity: -time.Minute})
		if err != nil {
			t.Fatal(err)
		}
		foreign := catest.Node(t, foreignCerts, "eu1")
		distrusting := pki.Files{Cert: valid.Cert, Key: valid.Key, CA: foreign.CA}
		foreign.CA = valid.CA
		for _, l := range []string{"grpc", "raft", "envoy", "api"} {
			node.attempt(l, "", func(net.Conn) {})
			node.attempt(l, "plaintext", send(http2Preface))
			node.attempt(l, "unknown_authority", speakTLS(t, foreign, nil))
			node.attempt(l, "expired", speakTLS(t, expired, nil))
			node.attempt(l, "rejected_by_peer", speakTLS(t, distrusting, nil))
			node.attempt(l, "no_certificate", speakTLS(t, valid, func(c *tls.Config) { c.GetClientCertificate = nil }))
			node.attempt(l, "tls_version", speakTLS(t, valid, func(c *tls.Config) { c.MinVersion, c.MaxVersion = 0, tls.VersionTLS12 }))
			node.attempt(l, "", speakTLS(t, valid, nil))
		}
		node.attempt("envoy", "wrong_protocol", speakTLS(t, valid, func(c *tls.Config) { c.NextProtos = nil }))

		var named []string
		for _, e := range node.cluster.Nodes[0].Server().Node().Handshakes().Entries() {
			if e.Listener == "grpc" && e.Name != "" && strings.HasPrefix(e.Address, "127.0.0.1:") {
				named = append(named, e.Name)
			}
		}
		if want := []string{"old", "eu1.test.tkcoord"}; !slices.Equal(named, want) {
			t.Errorf("the entries name %v, want %v", named, want)
		}

		envoy := node.cluster.EnvoyConn(grpc.WithTransportCredentials(openTLS(t, valid).Credentials()), grpc.WithAuthority("localhost"))
		err = envoy.Invoke(t.Context(), envoyv1.ShouldRateLimit, &envoyv1.RateLimitRequest{}, &envoyv1.RateLimitResponse{})
		if got := node.counts()["envoy role"]; err == nil || got != 1 {
			t.Errorf("an Envoy without a role got the error %v, and was counted %d times", err, got)
		}
	})
}

func TestFailedHandshakesWithoutTLS(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		node, files := newHandshakeTest(t, ""), catest.Node(t, t.TempDir(), "n2")
		for l := range listenerPorts {
			node.attempt(l, "", func(net.Conn) {})
			if l != "gossip" {
				node.attempt(l, "unexpected_tls", speakTLS(t, files, nil))
			}
		}
		for _, l := range []string{"grpc", "envoy"} {
			node.attempt(l, "wrong_protocol", send(http1Request))
			node.attempt(l, "", send(http2Preface))
		}
		for _, l := range []string{"api", "http"} {
			node.attempt(l, "wrong_protocol", send(http2Preface))
			node.attempt(l, "", send(http1Request))
		}
		node.attempt("raft", "wrong_protocol", send(http2Preface))
		node.attempt("gossip", "wrong_cluster", func(conn net.Conn) { _ = memberlist.AddLabelHeaderToStream(conn, "other") })
	})
}

// A node that restarts with another gossip key, or with none, is counted by the other nodes.
func TestWrongGossipKeyIsCounted(t *testing.T) {
	t.Parallel()
	for _, wrong := range [][][]byte{nil, {bytes.Repeat([]byte{2}, 16)}} {
		synctest.Test(t, func(t *testing.T) {
			var changed atomic.Bool
			cluster := testcluster.NewCluster(t, "", testcluster.WithNodes(3), testcluster.WithServerConfig(func(cfg *server.Config) {
				id := cfg.Node.ID
				cfg.Node.Gossip.SecretKeys = func() [][]byte {
					if id == "n3" && changed.Load() {
						return wrong
					}
					return [][]byte{bytes.Repeat([]byte{1}, 16)}
				}
			}))
			cluster.Nodes[2].Kill()
			changed.Store(true)
			cluster.Nodes[2].Start()
			time.Sleep(3 * time.Second)
			if got := (&handshakeTest{t, cluster}).counts(); got["gossip wrong_key"] == 0 {
				t.Errorf("the counts are %v", got)
			}
		})
	}
}
