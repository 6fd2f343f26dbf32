package cli

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/security/pki"
)

func TestCertRevoke(t *testing.T) {
	dir := t.TempDir()
	list, ann := filepath.Join(dir, pki.DenyListFile), filepath.Join(dir, "client-ann.pem")
	revoke := func(args ...string) result {
		return tkcoord(t, append([]string{"cert", "revoke", "--yes", "--dir", dir}, args...)...)
	}
	revoke("--name", "ann").wants(t, exitFailed, `.*no node would read a deny list in .*\n`)
	tkcoord(t, "cert", "ca", "--dir", dir).wants(t, exitDone, "")
	tkcoord(t, "cert", "operator", "ann", "--dir", dir).wants(t, exitDone, "")
	tkcoord(t, "cert", "edge", "shop", "--dir", dir, "--policy", "").wants(t, exitUsage, `.*--policy: got an empty name.*\n`)
	revoke().wants(t, exitUsage, `.*want a certificate FILE, --serial, --fingerprint or --name.*\n`)
	revoke(ann, "--serial", "xyz").wants(t, exitUsage, `.*--serial "xyz": want a hexadecimal number.*\n`)
	revoke("ann").wants(t, exitFailed, `.*to revoke by name, use --name.*\n`)
	revoke(filepath.Join(dir, "ca.pem")).wants(t, exitFailed, `.*is an authority.*\n`)
	revoke(filepath.Join(dir, "client-ann-key.pem")).wants(t, exitFailed, `.*contains no PEM certificate\n`)
	if err := os.WriteFile(list, []byte("name bob"), 0o600); err != nil {
		t.Fatal(err)
	}
	r := revoke(ann, "--name", "Bob", "--name", "anne")
	r.wants(t, exitDone, "")
	for _, want := range []string{"already listed: name bob", "added name anne\n    it matches no certificate in", "it matches " + ann} {
		if !strings.Contains(r.stdout, want) {
			t.Errorf("got %q, want %q in it", r.stdout, want)
		}
	}
	text, err := os.ReadFile(list)
	if err != nil {
		t.Fatal(err)
	}
	if entries, err := pki.ParseDenyList(text); err != nil || len(entries) != 3 {
		t.Errorf("the list has %v, %v; want three entries", entries, err)
	}
	if err := appendFile(list, "nmae eve\n"); err != nil {
		t.Fatal(err)
	}
	revoke("--name", "eve").wants(t, exitFailed, `.*line 4: .*nothing was added.*\n`)
}

// Revoking the leader's certificate ends its open Raft connections, so the other nodes elect a new
// leader. No node is restarted.
func TestRevokedNodeLeavesTheCluster(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("starts processes")
	}
	c := startChildren(t, []string{"a", "b", "c"}, "version: 2\npolicies:\n  p: {strategy: fixedWindow, limit: 1000, period: 1h}\n")
	revoked := c.named(t, newAdmins(t, c).leader(t))
	other := c.nodes[slices.IndexFunc(c.nodes, func(n *child) bool { return n != revoked })]
	ask := func(args ...string) result {
		return tkcoord(t, append(args, "--addr", other.at["grpc"], "--timeout", testTimeout.String(),
			"--tls-ca", c.tls.CA, "--tls-cert", c.tls.Cert, "--tls-key", c.tls.Key)...)
	}
	var before connectedReport
	if err := json.Unmarshal([]byte(ask("cert", "connected", "-o", "json").stdout), &before); err != nil {
		t.Fatal(err)
	}
	if len(before.Nodes) != 3 || !slices.ContainsFunc(before.Certificates, func(x connectedCertificate) bool { return x.Name == "edge" }) {
		t.Errorf("got %+v, want three nodes and the command's own certificate", before)
	}

	tkcoord(t, "cert", "revoke", "--yes", "--dir", c.dir, "--name", revoked.name+".e2e.tkcoord").wants(t, exitDone, "")
	within(t, "another node leads", func() bool {
		var r struct {
			Leader struct {
				ID string `json:"node_id"`
			}
		}
		return json.Unmarshal([]byte(ask("status", "-o", "json").stdout), &r) == nil && r.Leader.ID != "" && r.Leader.ID != revoked.name
	})
	within(t, "the revoked node logs why", func() bool {
		return strings.Contains(revoked.out.String(), "certificate of this node is revoked")
	})
	ask("check", "p", "k").wants(t, exitDone, "")

	if err := appendFile(filepath.Join(c.dir, pki.DenyListFile), "nmae eve\n"); err != nil {
		t.Fatal(err)
	}
	within(t, "a node has read the malformed list", func() bool {
		_, metrics := httpGet(t, other.at["http"], "/metrics")
		return strings.Contains(metrics, `{cause="file-invalid",stops_service="false"} 1`)
	})
	if r := ask("cert", "connected"); r.code != exitNo || !strings.Contains(r.stdout, `"nmae"`) {
		t.Errorf("got %+v, want exit code %d and the malformed line", r, exitNo)
	}
}
