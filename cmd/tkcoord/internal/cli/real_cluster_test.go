package cli

import (
	"context"
	"crypto/tls"
	"io"
	"log/slog"
	"strconv"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/transport"
)

// A realCluster is a cluster of real nodes in this process, as `tkcoord dev` runs them.
type realCluster struct {
	*devCluster
	dir string
	t   testing.TB
	log *output
}

// startReal starts a cluster on this machine's clock. Any window may end during the test.
func startReal(t testing.TB, nodes int, policies string) *realCluster {
	t.Helper()
	return startRealWith(t, &devOptions{nodes: nodes}, policies)
}

// steadyHeartbeat is a heartbeat timeout that keeps the leader in place while the process stalls for
// several seconds. The first election and the failover from a killed leader do not wait for it.
const steadyHeartbeat = 5 * time.Second

// startAtMidday starts a cluster whose clocks are set forward to the next 12:30:02 UTC. The current
// minute then lasts for 58 s, the hour for half an hour, and windows of whole days for at least 11
// hours. The two seconds allow for a cluster clock that is slightly behind the wall clock. It is
// for tests that count exactly, so its nodes also use steadyHeartbeat.
func startAtMidday(t testing.TB, nodes int, policies string) *realCluster {
	t.Helper()
	const day, midday = 24 * time.Hour, 12*time.Hour + 30*time.Minute + 2*time.Second
	sinceMidnight := time.Duration(time.Now().UnixNano()) % day
	offset := (day + midday - sinceMidnight) % day
	configure := func(cfg *transport.NodeConfig) {
		cfg.Clocks.Wall = func() clock.Millis { return clock.Millis(time.Now().Add(offset).UnixMilli()) }
		cfg.Heartbeat = steadyHeartbeat
	}
	return startRealWith(t, &devOptions{nodes: nodes, configureNode: configure}, policies)
}

// wall returns the wall clock of the cluster's first node, in Unix ms.
func (c *realCluster) wall() int64 { return int64(c.members[0].server.Node().Wall()) }

func startRealWith(t testing.TB, o *devOptions, policies string) *realCluster {
	t.Helper()
	f, err := policy.Parse("test", []byte(policies))
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	c := &realCluster{t: t, log: &output{}, dir: t.TempDir()}
	c.devCluster, err = openDevCluster(ctx, o, c.dir, f.Policies, textLog(c.log))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		cancel()
		if err := c.close(); err != nil {
			t.Errorf("close: %v", err)
		}
		if t.Failed() {
			t.Logf("the nodes said:\n%s", c.log)
		}
	})
	if err := c.waitReady(t.Context(), testTimeout); err != nil {
		t.Fatal(err)
	}
	return c
}

// anHourAgo returns an anchor for a quota whose current window began an hour ago.
func anHourAgo() string { return strconv.FormatInt(time.Now().Add(-time.Hour).UnixMilli(), 10) }

func textLog(w io.Writer) *slog.Logger { return slog.New(slog.NewTextHandler(w, nil)) }

// dialPlain returns a connection to a node without TLS.
func dialPlain(t testing.TB, address string, opts ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	opts = append(opts, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithConnectParams(quickReconnect))
	conn, err := grpc.NewClient("passthrough:///"+address, opts...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// awaitLeader returns the leader. On a busy machine, even a ready cluster may be in an election.
func (c *realCluster) awaitLeader() (m *devMember) {
	c.t.Helper()
	within(c.t, "a node leads", func() bool {
		m = c.leader()
		return m != nil
	})
	return m
}

// isLeaderMissed reports whether a call has failed without a leader's answer, as it may during an
// election or on a busy machine.
func isLeaderMissed(err error) bool {
	return status.Code(err) == codes.Unavailable || reason.Of(err) == reason.OutcomeUnknown || reason.Of(err) == reason.Overloaded
}

func (c *realCluster) edge(i int) tkcoordv1.EdgeClient {
	return tkcoordv1.NewEdgeClient(dialPlain(c.t, c.members[i].addresses().GRPC))
}

func (c *realCluster) admin(i int) tkcoordv1.AdminClient {
	return tkcoordv1.NewAdminClient(dialPlain(c.t, c.members[i].addresses().GRPC))
}

func dialTLS(t testing.TB, address string, cfg *tls.Config) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(credentials.NewTLS(cfg)))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// foreignCertificate returns a certificate from another authority.
func foreignCertificate(t testing.TB) pki.Files {
	t.Helper()
	dir := t.TempDir()
	if err := ca.Create(dir, time.Hour); err != nil {
		t.Fatal(err)
	}
	f, err := ca.IssueClient(ca.Request{Dir: dir, Cluster: "e2e", Name: "edge", Validity: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	return f
}
