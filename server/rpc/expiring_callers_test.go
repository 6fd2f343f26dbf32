package rpc

import (
	"crypto/tls"
	"crypto/x509"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/internal/access"
	"github.com/tkcoord/tkcoord/internal/ca"
)

// A caller is reported even if its certificate was still young when it connected.
func TestCertificateAgesDuringItsConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const validity = 100 * time.Hour
		certs := certificates{t, t.TempDir()}
		if err := ca.Create(certs.dir, validity); err != nil {
			t.Fatal(err)
		}
		files, err := ca.IssueClient(ca.Request{Dir: certs.dir, Cluster: "test", Name: "shop", Role: access.Client, Validity: validity})
		if err != nil {
			t.Fatal(err)
		}
		pair, err := tls.LoadX509KeyPair(files.Cert, files.Key)
		if err != nil {
			t.Fatal(err)
		}
		peer, err := certs.of("n1", access.Node).NewPeer([]*x509.Certificate{pair.Leaf}, nil)
		if err != nil {
			t.Fatal(err)
		}
		open := connectionSet{
			all: map[*connection]struct{}{{peer: peer, caller: new(Caller)}: {}}, expiring: map[callerName]callerExpiry{},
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
