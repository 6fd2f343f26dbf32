package guard

import (
	"crypto/tls"
	"crypto/x509"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/testing/catest"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// A caller is reported even if its certificate was still young when it connected.
func TestCertificateAgesDuringItsConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const validity = 100 * time.Hour
		dir := t.TempDir()
		if err := ca.Create(dir, validity); err != nil {
			t.Fatal(err)
		}
		files, err := ca.IssueClient(ca.Request{Dir: dir, Cluster: "test", Name: "shop", Role: access.Client, Validity: validity})
		if err != nil {
			t.Fatal(err)
		}
		pair, err := tls.LoadX509KeyPair(files.Cert, files.Key)
		if err != nil {
			t.Fatal(err)
		}
		node, err := catest.Node(t, dir, "n1").Open(nil)
		if err != nil {
			t.Fatal(err)
		}
		peer, err := node.NewPeer([]*x509.Certificate{pair.Leaf}, nil)
		if err != nil {
			t.Fatal(err)
		}
		open := connectionSet{
			all: map[*connection]struct{}{{peer: peer, caller: new(incoming.Caller)}: {}}, expiring: map[callerName]callerExpiry{},
		}
		if got := open.expiringCallers(); len(got) != 0 {
			t.Errorf("a new certificate is reported: %v", got)
		}
		time.Sleep(validity - time.Hour)
		if got := open.expiringCallers(); len(got) != 1 {
			t.Errorf("got %v shortly before the certificate ends, want its caller", got)
		}
	})
}
