package server_test

import (
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/testing/catest"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/service"
)

const (
	callerAnn = "- {name: ann, role: operator, token: the-secret-token-of-ann}\n"
	callerBob = "- {name: bob, role: client, policies: [a, b], token: the-secret-token-of-bob}\n"
)

// A filesTest is a cluster of three nodes with TLS, each of which has its own copies of its files.
type filesTest struct {
	*testing.T
	cluster *testcluster.Cluster
	// authority is the directory of the certificate authority, and dirs and hosts have an element for each node.
	authority   string
	dirs, hosts []string
}

// newFilesTest starts the cluster, whose last node also has the given files.
func newFilesTest(t *testing.T, filesOfLastNode ...service.ReloadedFile) *filesTest {
	f, quiet := &filesTest{T: t, authority: t.TempDir()}, slog.New(slog.DiscardHandler)
	f.cluster = testcluster.NewCluster(t, "", testcluster.WithNodes(3), testcluster.WithServerConfig(func(cfg *server.Config) {
		i, dir := len(f.dirs), t.TempDir()
		host, _, _ := net.SplitHostPort(cfg.GRPCAddress)
		f.dirs, f.hosts = append(f.dirs, dir), append(f.hosts, host)
		issued := catest.Node(t, f.authority, cfg.Node.ID, host)
		f.install(i, issued)
		f.write(i, "ca.pem", f.read(issued.CA))
		f.write(i, "callers.yaml", callerAnn+callerBob)
		f.write(i, "deny-list.txt", "")
		cfg.GRPCTLS = openTLS(t, pki.Files{Cert: f.path(i, "node.pem"), Key: f.path(i, "node-key.pem"), CA: f.path(i, "ca.pem")})
		cfg.Node.TLS = cfg.GRPCTLS
		denied, err := pki.OpenDenyList(f.path(i, "deny-list.txt"), true, quiet)
		f.check(err)
		f.check(cfg.GRPCTLS.UseDenyList(denied))
		if i == 2 {
			cfg.Files = filesOfLastNode
		}
		cfg.Callers, err = access.OpenCallers(f.path(i, "callers.yaml"), quiet)
		f.check(err)
	}))
	return f
}

func (f *filesTest) check(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

func (f *filesTest) path(node int, name string) string { return filepath.Join(f.dirs[node], name) }

func (f *filesTest) read(path string) string {
	text, err := os.ReadFile(path)
	f.check(err)
	return string(text)
}

// write replaces a file by a new one, whose change a node notices regardless of the time.
func (f *filesTest) write(node int, name, text string) {
	f.check(os.WriteFile(f.path(node, "new"), []byte(text), 0o600))
	f.check(os.Rename(f.path(node, "new"), f.path(node, name)))
}

func (f *filesTest) install(node int, issued pki.Files) {
	f.write(node, "node.pem", f.read(issued.Cert))
	f.write(node, "node-key.pem", f.read(issued.Key))
}

func (f *filesTest) nameOf(node int) string { return f.cluster.Nodes[node].Server().Node().ID() }

// wantConditions expects that a node has one condition of the cause for each of the texts, and that its metric agrees.
func (f *filesTest) wantConditions(node int, cause health.Cause, texts ...string) {
	f.Helper()
	n := f.cluster.Nodes[node]
	got := slices.DeleteFunc(n.Server().Services().Health(), func(c *health.Condition) bool { return health.Cause(c.Cause) != cause })
	matches := func(c *health.Condition, text string) bool {
		return strings.Contains(c.Summary, text) && !c.Warning && !strings.Contains(c.Summary, "secret-token")
	}
	if !slices.EqualFunc(got, texts, matches) {
		f.Errorf("node %d has the conditions %v, want %q", node, got, texts)
	}
	families, err := n.Server().Gatherer().Gather()
	f.check(err)
	isRaised := false
	for _, family := range families {
		for _, m := range family.Metric {
			isOfCause := family.GetName() == "tkcoord_health_condition" && m.Label[0].GetValue() == string(cause)
			isRaised = isRaised || isOfCause && m.Gauge.GetValue() > 0
		}
	}
	if isRaised != (len(texts) > 0) {
		f.Errorf("the metric of node %d for %s is raised: %t", node, cause, isRaised)
	}
}

func TestInvalidFileIsReported(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFilesTest(t)
		for _, tt := range []struct{ file, text, want string }{
			{"callers.yaml", callerAnn + "- {name: bob, role: client, policy: [a], token: the-secret-token-of-bob}", "line 2"},
			{"callers.yaml", callerAnn + strings.Replace(callerBob, "a, b", "", 1), "policies: want a list of at least one name"},
			{"deny-list.txt", "nmae eve", "--tls-deny-list is invalid"},
			{"ca.pem", "", "--tls-ca is invalid"},
			{"node-key.pem", "", "--tls-cert is invalid"},
		} {
			valid := f.read(f.path(2, tt.file))
			for _, text := range []string{tt.text, valid} {
				f.write(2, tt.file, text)
				time.Sleep(5 * time.Second)
				if text == valid {
					f.wantConditions(2, health.FileInvalid)
				} else {
					f.wantConditions(2, health.FileInvalid, tt.want)
				}
				for i, n := range f.cluster.Nodes {
					err := n.Server().Services().CheckSafeToStop(t.Context(), f.nameOf(2))
					namesNode := err == nil || strings.Contains(err.Error(), f.nameOf(2)+" could not start again")
					if (err == nil) != (text == valid) || !namesNode {
						t.Errorf("with %q in %s, node %d says %v", text, tt.file, i, err)
					}
				}
			}
		}
	})
}

func TestDifferingFileIsReported(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFilesTest(t)
		f.write(2, "callers.yaml", "# The same callers.\n"+strings.Replace(callerBob, "a, b", "b, a", 1)+callerAnn)
		time.Sleep(3 * time.Second)
		f.wantConditions(2, health.FileDiffers)
		other := catest.Node(t, t.TempDir(), "other")
		changed := map[string]string{
			"callers.yaml": callerBob, "deny-list.txt": "name eve", "ca.pem": f.read(f.path(0, "ca.pem")) + f.read(other.CA),
		}
		copyTo := func(node int) {
			for file, text := range changed {
				f.write(node, file, text)
			}
		}
		copyTo(0)
		copyTo(1)
		time.Sleep(3 * time.Second)
		const differs = " differs from that of "
		f.wantConditions(0, health.FileDiffers, "--callers"+differs+f.nameOf(2), "--tls-ca", "--tls-deny-list")
		f.wantConditions(2, health.FileDiffers, "--callers"+differs+f.nameOf(0)+" and "+f.nameOf(1), "--tls-ca", "--tls-deny-list")
		copyTo(2)
		time.Sleep(5 * time.Second)
		for i := range f.cluster.Nodes {
			f.wantConditions(i, health.FileDiffers)
		}
	})
}

// Soon after the nodes have certificates of a new authority, none of them is connected with an old one.
func TestNodesReconnectWithNewCertificates(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, newAuthority := newFilesTest(t), t.TempDir()
		var issued []pki.Files
		for i := range f.cluster.Nodes {
			issued = append(issued, catest.Node(t, newAuthority, f.nameOf(i), f.hosts[i]))
			f.write(i, "ca.pem", f.read(f.path(i, "ca.pem"))+f.read(issued[i].CA))
		}
		time.Sleep(5 * time.Second)
		before := pki.DescribeIssuer(f.cluster.Leader().Server().Node().TLS().Certificate())
		for i := range issued {
			f.install(i, issued[i])
			time.Sleep(6 * time.Second)
		}
		operator, err := ca.IssueClient(ca.Request{
			Dir: newAuthority, Cluster: "test", Name: "ann", Role: access.Operator, Validity: time.Hour,
		})
		f.check(err)
		for i, n := range f.cluster.Nodes {
			conn := n.Conn(grpc.WithTransportCredentials(openTLS(t, operator).Credentials()), grpc.WithAuthority(f.hosts[i]))
			res, err := tkcoordv1.NewAccessClient(conn).Certificates(t.Context(), &tkcoordv1.CertificatesRequest{})
			isOld := func(c *tkcoordv1.ConnectedCertificate) bool { return c.Issuer == before || c.Issuer == "" }
			if err != nil || len(res.Certificates) != 3 || slices.ContainsFunc(res.Certificates, isOld) {
				t.Errorf("node %d: got %v and %v, want three certificates, and none of %s", i, res, err, before)
			}
		}
	})
}

// A node that was moved to a new address still has a certificate for its old one.
func TestCertificateForAnotherAddress(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFilesTest(t)
		leader := slices.Index(f.cluster.Nodes, f.cluster.Leader())
		follower := (leader + 1) % 3
		f.install(leader, catest.Node(t, f.authority, f.nameOf(leader), "192.0.2.200"))
		time.Sleep(2 * time.Second)
		f.cluster.Nodes[follower].Isolate() // The follower loses its connections, as it would in a restart.
		time.Sleep(15 * time.Second)
		f.cluster.Heal()
		time.Sleep(15 * time.Second)
		f.wantConditions(leader, health.CertificateMismatch, "does not name "+f.hosts[leader])
		f.wantConditions(follower, health.LeaderUnreachable, "not "+f.hosts[leader])
		f.install(leader, catest.Node(t, f.authority, f.nameOf(leader), f.hosts[leader]))
		time.Sleep(5 * time.Second)
		f.wantConditions(leader, health.CertificateMismatch)
		f.wantConditions(follower, health.LeaderUnreachable)
	})
}

// A node whose mount hangs responds late, because it waits for its reads.
func TestBlockedFilesOfAnotherNodeMakeAStopUnsafe(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var isHung atomic.Bool
		check := func() error {
			if !isHung.Load() {
				return nil
			}
			time.Sleep(2100 * time.Millisecond) // a little more than secretfile waits for a read
			return errors.New("a read is blocked")
		}
		f := newFilesTest(t, service.ReloadedFile{Flag: "first", Check: check}, service.ReloadedFile{Flag: "second", Check: check})
		isHung.Store(true)
		err := f.cluster.Nodes[0].Server().Services().CheckSafeToStop(t.Context(), f.nameOf(2))
		isHung.Store(false)
		if err == nil || !strings.Contains(err.Error(), "a read is blocked") {
			t.Errorf("got %v, want a refusal that names the blocked read", err)
		}
		time.Sleep(5 * time.Second) // Other checks may still wait.
	})
}
