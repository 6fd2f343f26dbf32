package cli

import (
	"context"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
)

// A cluster rotates its certificate authority as docs/operators/operations.md describes: trust both
// authorities, replace the certificates, and drop the old authority. The nodes, an edge and a
// long-running command keep working throughout, and afterwards the old authority is no longer
// trusted.
func TestChangeOfAuthority(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("starts processes")
	}
	c := startChildren(t, []string{"a", "b", "c"}, "version: 2\npolicies:\n  p: {strategy: fixedWindow, limit: 1000000000, period: 1h}\n")
	old, next := t.TempDir(), t.TempDir()
	before := pki.Files{Cert: filepath.Join(old, "c.pem"), Key: filepath.Join(old, "k.pem"), CA: filepath.Join(old, "ca.pem")}
	replaceFile(t, before.Cert, c.tls.Cert)
	replaceFile(t, before.Key, c.tls.Key)
	replaceFile(t, before.CA, c.tls.CA)
	if err := ca.Create(next, time.Hour); err != nil {
		t.Fatal(err)
	}
	both := filepath.Join(next, "both.pem")
	replaceFile(t, both, before.CA, filepath.Join(next, "ca.pem"))

	log := &output{}
	cfg := edge.DefaultConfig()
	cfg.Addresses, cfg.TLSFiles, cfg.UnavailableAfter = c.addresses(), edge.TLSFiles(c.tls), testTimeout
	cfg.Logger = slog.New(slog.NewTextHandler(log, nil))
	e, err := edge.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	defer e.Close()
	ctx, stop := context.WithCancel(t.Context())
	var checking sync.WaitGroup
	defer checking.Wait()
	defer stop()
	checking.Go(func() {
		for ctx.Err() == nil {
			if d, err := e.Limiter("p").Check(ctx, "k", 1); ctx.Err() == nil && (err != nil || !d.Allowed) {
				t.Errorf("the edge does not go on: %+v, %v", d, err)
				return
			}
			time.Sleep(time.Millisecond)
		}
	})
	creds, err := tlsFlags{ca: c.tls.CA, cert: c.tls.Cert, key: c.tls.Key}.credentials()
	if err != nil {
		t.Fatal(err)
	}
	command := &client{addrs: c.addresses(), timeout: testTimeout, creds: creds, conns: map[string]*nodeConn{}}
	defer command.Close()
	asks := func(c *client) error {
		_, err := callCluster(t.Context(), c, retrySafe,
			func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.GetPoliciesResponse, error) {
				return tkcoordv1.NewAdminClient(conn).GetPolicies(ctx, &tkcoordv1.GetPoliciesRequest{})
			})
		return err
	}

	// step changes files, waits until all nodes have reloaded them, and makes the command
	// reconnect.
	step := func(name string, change func()) {
		t.Helper()
		said := make([]int, len(c.nodes))
		for i, n := range c.nodes {
			said[i] = len(n.out.String())
		}
		change()
		for i, n := range c.nodes {
			within(t, name+": node "+n.name+" reads its files", func() bool {
				return strings.Contains(n.out.String()[said[i]:], "TLS certificates reloaded")
			})
		}
		c.waitReady(t)
		command.Close()
		if err := asks(command); err != nil {
			t.Errorf("%s: the command does not go on: %v", name, err)
		}
	}
	step("both authorities", func() { replaceFile(t, c.tls.CA, both) })
	step("new certificates", func() {
		for _, n := range c.nodes {
			f, err := ca.IssueNode(ca.Request{Dir: next, Cluster: "e2e", Name: n.name, Validity: time.Hour})
			if err != nil {
				t.Fatal(err)
			}
			replaceFile(t, filepath.Join(c.dir, filepath.Base(f.Key)), f.Key)
			replaceFile(t, filepath.Join(c.dir, filepath.Base(f.Cert)), f.Cert)
		}
		f, err := ca.IssueClient(ca.Request{Dir: next, Cluster: "e2e", Name: "edge", Role: access.Operator, Validity: time.Hour})
		if err != nil {
			t.Fatal(err)
		}
		replaceFile(t, c.tls.Key, f.Key)
		replaceFile(t, c.tls.Cert, f.Cert)
	})
	step("only the new authority", func() { replaceFile(t, c.tls.CA, filepath.Join(next, "ca.pem")) })

	r := tkcoord(t, "operator", "member", "transfer", "--addr", strings.Join(c.addresses(), ","), "--tls-ca", c.tls.CA, "--tls-cert",
		c.tls.Cert, "--tls-key", c.tls.Key, "--timeout", testTimeout.String())
	r.wants(t, exitDone, "")
	before.CA = c.tls.CA // so that the client trusts the nodes
	creds, err = (tlsFlags{ca: before.CA, cert: before.Cert, key: before.Key}).credentials()
	if err != nil {
		t.Fatal(err)
	}
	stranger := &client{addrs: c.addresses(), timeout: testTimeout, creds: creds, conns: map[string]*nodeConn{}}
	defer stranger.Close()
	if err := asks(stranger); err == nil {
		t.Error("a certificate of the old authority is still good")
	}
	if !strings.Contains(log.String(), "TLS certificates reloaded") {
		t.Errorf("the edge did not connect with new certificates:\n%s", log)
	}
}

// replaceFile atomically replaces the file to with the concatenation of the files from.
func replaceFile(t *testing.T, to string, from ...string) {
	t.Helper()
	f, err := os.CreateTemp(filepath.Dir(to), "new-*")
	if err != nil {
		t.Fatal(err)
	}
	for _, path := range from {
		in, err := os.Open(path)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := io.Copy(f, in); err != nil {
			t.Fatal(err)
		}
		in.Close()
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	if err := os.Rename(f.Name(), to); err != nil {
		t.Fatal(err)
	}
}
