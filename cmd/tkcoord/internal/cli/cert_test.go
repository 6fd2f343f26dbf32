package cli

import (
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
)

// The files that the cert commands write are enough for a node and its client.
func TestCert(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "certs")
	q := regexp.QuoteMeta(dir)
	tkcoord(t, "cert", "node", "n1", "--dir", dir).wants(t, exitFailed,
		`tkcoord: cert node: .*no such file or directory.* \(create an authority first: tkcoord cert ca --dir `+q+`\)\n`)
	tkcoord(t, "cert", "ca", "--dir", dir).wants(t, exitDone, "")
	tkcoord(t, "cert", "ca", "--dir", dir).wants(t, exitFailed,
		`tkcoord: cert ca: certificate authority in `+q+`: file already exists \(.*\)\n`)
	r := tkcoord(t, "cert", "node", "n1", "--dir", dir, "--host", "127.0.0.9,db", "--cluster", "demo", "-o", "json")
	r.wants(t, exitDone, "")
	want := "{\n  \"cert\": \"" + dir + "/node-n1.pem\",\n  \"key\": \"" + dir + "/node-n1-key.pem\",\n"
	if !strings.HasPrefix(r.stdout, want) {
		t.Errorf("got %s, want %s", r.stdout, want)
	}
	node, err := pki.Files{CA: dir + "/ca.pem", Cert: dir + "/node-n1.pem", Key: dir + "/node-n1-key.pem"}.Open(nil)
	if err != nil {
		t.Fatal(err)
	}
	c := startCluster(t, 1, grpc.Creds(node.Credentials())).withPolicies(onePolicy)
	c.on("status", "--tls-dir", dir).wants(t, exitFailed, `tkcoord: status: --tls-dir: `+q+` has no client.pem\n`)
	r = tkcoord(t, "cert", "client", "ops", "--dir", dir)
	r.wants(t, exitDone, "")
	if want := "wrote " + dir + "/client-ops.pem and " + dir + "/client-ops-key.pem\nvalid until "; !strings.HasPrefix(r.stdout, want) {
		t.Errorf("got %q, want %q", r.stdout, want)
	}
	c.on("status", "--tls-dir", dir).wants(t, exitDone, "")
	c.on("check", "--local", "api", "a", "--tls-dir", dir).wants(t, exitDone, "")

	tkcoord(t, "cert", "client", "dev", "--dir", dir).wants(t, exitDone, "")
	c.on("status", "--tls-dir", dir).wants(t, exitFailed,
		`.* has several client certificates \(client-dev.pem, client-ops.pem\): choose with --tls-cert\n`)
	c.on("status", "--tls-dir", dir, "--tls-cert", dir+"/client-dev.pem").wants(t, exitDone, "")
	for _, f := range []string{"", "-key"} {
		if err := os.Rename(dir+"/client-dev"+f+".pem", dir+"/client"+f+".pem"); err != nil {
			t.Fatal(err)
		}
	}
	c.on("status", "--tls-dir", dir).wants(t, exitDone, "")

	tkcoord(t, "cert", "client", "A B", "--dir", dir).wants(t, exitFailed, `tkcoord: cert client: name "A B": use lower-case letters.*\n`)
	tkcoord(t, "cert", "ca", "--days", "0").wants(t, exitUsage, `tkcoord: cert ca: --days: got 0, .*\n`)
}

// A command refuses to use an expired certificate, and names its file.
func TestExpiredCertificate(t *testing.T) {
	dir := t.TempDir()
	if err := ca.Create(dir, time.Hour); err != nil {
		t.Fatal(err)
	}
	if _, err := ca.IssueClient(ca.Request{Dir: dir, Cluster: "dev", Name: "ops", Validity: -time.Hour}); err != nil {
		t.Fatal(err)
	}
	tkcoord(t, "status", "--tls-dir", dir).wants(t, exitFailed,
		`tkcoord: status: certificate .*client-ops.pem expired at .*: issue a new one\)\n`)
}

// Renewing a certificate by name alone keeps its cluster, hosts and policies. Flags override those,
// and a certificate with a different role starts with all policies.
func TestRenewedCertificate(t *testing.T) {
	dir := t.TempDir()
	cert := func(args ...string) {
		t.Helper()
		tkcoord(t, append([]string{"cert", "--dir", dir}, args...)...).wants(t, exitDone, "")
	}
	is := func(name string, node bool, want ca.Request) {
		t.Helper()
		want.Dir, want.Name = dir, name
		if got, err := requestFromExisting(dir, name, node); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("it is for %+v, %v; want %+v", got, err, want)
		}
	}
	cert("ca")
	cert("node", "a", "--cluster", "prod", "--host", "10.0.0.1,a.example.com")
	cert("node", "a")
	is("a", true, ca.Request{Cluster: "prod", Hosts: []string{"a.example.com", "10.0.0.1"}})
	cert("edge", "shop", "--cluster", "prod", "--policy", "orders, login-*")
	cert("edge", "shop")
	is("shop", false, ca.Request{Cluster: "prod", Role: access.Edge, Policies: []string{"orders", "login-*"}})
	cert("operator", "shop", "--cluster", "test")
	is("shop", false, ca.Request{Cluster: "test", Role: access.Operator})
}

func TestCertificateLifetimes(t *testing.T) {
	dir := t.TempDir()
	if r := tkcoord(t, "cert", "ca", "--dir", dir); !strings.HasSuffix(r.stdout, "(3653 days)\n") {
		t.Errorf("the default authority: %+v", r)
	}
	if r := tkcoord(t, "cert", "node", "a", "--dir", dir); !strings.HasSuffix(r.stdout, "(365 days)\n") || r.stderr != "" {
		t.Errorf("the default certificate: %+v", r)
	}
	dir = t.TempDir()
	tkcoord(t, "cert", "--days", "20", "ca", "--dir", dir).wants(t, exitDone, "")
	for _, kind := range []string{"node", "node", "operator", "reader", "client", "edge", "support"} {
		r := tkcoord(t, "cert", kind, "a", "--dir", dir)
		if !strings.HasSuffix(r.stdout, "(20 days)\n") || !strings.Contains(r.stderr, "only 20 days instead of 365 days") {
			t.Errorf("cert %s: %+v", kind, r)
		}
	}
	tkcoord(t, "cert", "node", "a", "--dir", dir, "--days", "19").wants(t, exitDone, "")
	dir = t.TempDir()
	if err := ca.Create(dir, -time.Hour); err != nil {
		t.Fatal(err)
	}
	tkcoord(t, "cert", "node", "a", "--dir", dir).wants(t, exitFailed, `tkcoord: cert node: the authority expired at .*\n`)
}
