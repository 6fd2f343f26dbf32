package rpc_test

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/internal/methods"
	"github.com/tkcoord/tkcoord/server/rpc"
)

// rolesInDocs parses the table in docs/reference/access.md, and returns the permitted roles by full gRPC
// method name.
func rolesInDocs(t *testing.T) map[string][]access.Role {
	t.Helper()
	text, err := os.ReadFile("../../docs/reference/access.md")
	if err != nil {
		t.Fatal(err)
	}
	name := regexp.MustCompile("`([^`]+)`")
	all := make(map[string][]access.Role)
	var columns []access.Role
	for line := range strings.Lines(string(text)) {
		cells := strings.Split(strings.Trim(strings.TrimSpace(line), "|"), "|")
		if strings.HasPrefix(line, "| service | calls |") {
			for _, c := range cells[2:] {
				columns = append(columns, access.Role(strings.TrimSpace(c)))
			}
			columns[0] = access.None
			continue
		}
		if columns == nil || !strings.HasPrefix(line, "| `") {
			continue
		}
		if len(cells) != 2+len(columns) {
			break // another table
		}
		service := name.FindStringSubmatch(cells[0])[1]
		for _, m := range name.FindAllStringSubmatch(cells[1], -1) {
			roles := []access.Role{}
			for i, c := range cells[2:] {
				if strings.TrimSpace(c) != "" {
					roles = append(roles, columns[i])
				}
			}
			all["/"+service+"/"+m[1]] = roles
		}
	}
	if !slices.Equal(columns, append([]access.Role{access.None}, access.Roles...)) {
		t.Fatalf("the columns are %q", columns)
	}
	return all
}

// certificates issues certificates from one authority, by default for the cluster "test".
type certificates struct {
	t   testing.TB
	dir string
}

func newCertificates(t testing.TB) certificates {
	t.Helper()
	c := certificates{t, t.TempDir()}
	if err := ca.Create(c.dir, time.Hour); err != nil {
		t.Fatal(err)
	}
	return c
}

func (c certificates) issue(how func(ca.Request) (pki.Files, error), r ca.Request) *pki.TLS {
	c.t.Helper()
	r.Dir, r.Validity = c.dir, time.Hour
	if r.Cluster == "" {
		r.Cluster = "test"
	}
	f, err := how(r)
	if err != nil {
		c.t.Fatal(err)
	}
	open, err := f.Open(nil)
	if err != nil {
		c.t.Fatal(err)
	}
	return open
}

// of returns a certificate with the given name, role and policies.
func (c certificates) of(name string, r access.Role, policies ...string) *pki.TLS {
	c.t.Helper()
	if r == access.Region {
		return c.issue(ca.IssueNode, ca.Request{Name: name + "-1", Cluster: name})
	}
	if r == access.Node {
		return c.issue(ca.IssueNode, ca.Request{Name: name})
	}
	return c.issue(ca.IssueClient, ca.Request{Name: name, Role: r, Policies: policies})
}

// as returns a connection to the node that authenticates with cert.
func (n *testNode) as(cert *pki.TLS) *grpc.ClientConn {
	t := n.of.t
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+n.cfg.GRPCAddress, grpc.WithTransportCredentials(cert.Credentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// Every method of every service accepts exactly the roles that docs/reference/access.md lists, over real
// TLS connections. The test fails for a method that the table lacks.
func TestRolesOfEachCall(t *testing.T) {
	t.Parallel() // The test mostly waits.
	certs := newCertificates(t)
	n := startNodes(t, 1, contractPolicies, func(c *server.Config) { c.GRPCTLS = certs.of("n1", access.Node) }).nodes[0]
	want := rolesInDocs(t)
	for method := range methods.All() {
		if want[method] == nil {
			t.Errorf("docs/reference/access.md does not have %s", method)
		}
	}
	callers := make(map[access.Role]*grpc.ClientConn)
	for _, r := range append([]access.Role{access.None}, access.Roles...) {
		var policies []string
		if r.CheckConfinement(nil) != nil {
			policies = []string{"*"}
		}
		callers[r] = n.as(certs.of("some-"+string(r)+"1", r, policies...))
	}
	for service, info := range rpc.ListServices(n.ownCore()) {
		t.Run(service, func(t *testing.T) {
			for _, m := range info.Methods {
				method := "/" + service + "/" + m.Name
				if methods.Roles(method) == nil {
					t.Errorf("%s has no row in permissions", method)
				}
				for r, conn := range callers {
					err := callEmpty(t, conn, method)
					refused := reason.Of(err) == reason.Forbidden && status.Code(err) == codes.PermissionDenied
					if let := slices.Contains(want[method], r); refused == let || status.Code(err) == codes.DeadlineExceeded {
						t.Errorf("%s as %q: %v, want let in: %v", method, r, err, let)
					}
				}
			}
		})
	}
}
