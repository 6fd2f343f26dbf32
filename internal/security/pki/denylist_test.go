package pki_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/pki"
	"google.golang.org/grpc/test/bufconn"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// withDenyList opens the files with a deny list that does not exist yet. The function replaces the
// list and waits until it is due to be read again.
func withDenyList(t *testing.T, f pki.Files) (*pki.TLS, func(text string)) {
	path := filepath.Join(t.TempDir(), pki.DenyListFile)
	id := openTLS(t, f)
	if err := id.UseDenyList(must(pki.OpenDenyList(path, false, slog.New(slog.DiscardHandler)))); err != nil {
		t.Fatal(err)
	}
	return id, func(text string) {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		time.Sleep(pki.RecheckInterval)
	}
}

// chainThroughIntermediate returns a client certificate that is valid for ten hours, and its intermediate
// authority, which is valid for one. The root is made in dir.
func chainThroughIntermediate(t *testing.T, dir string) []*x509.Certificate {
	request(t, dir, "c")
	root := must(tls.LoadX509KeyPair(filepath.Join(dir, "ca.pem"), filepath.Join(dir, "ca-key.pem")))
	root.Leaf.MaxPathLenZero, root.Leaf.MaxPathLen = false, -1 // allow intermediate authorities
	rootDER := must(x509.CreateCertificate(rand.Reader, root.Leaf, root.Leaf, root.Leaf.PublicKey, root.PrivateKey))
	rootPEM := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: rootDER})
	if err := os.WriteFile(filepath.Join(dir, "ca.pem"), rootPEM, 0o600); err != nil {
		t.Fatal(err)
	}
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	intermediate := must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, &x509.Certificate{
		SerialNumber: big.NewInt(0x1000), Subject: pkix.Name{CommonName: "intermediate"}, NotAfter: time.Now().Add(time.Hour),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}, root.Leaf, &key.PublicKey, root.PrivateKey))))
	leafKey := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	leaf := must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, &x509.Certificate{
		SerialNumber: big.NewInt(0x0abc_def0_1234_5678), Subject: pkix.Name{CommonName: "Ann Lee"},
		NotAfter: time.Now().Add(10 * time.Hour),
		DNSNames: []string{"ann.example.org"},
	}, intermediate, &leafKey.PublicKey, key))))
	return []*x509.Certificate{leaf, intermediate}
}

// withNegatedSignature returns an equally valid copy of a certificate that has another fingerprint.
func withNegatedSignature(c *x509.Certificate) *x509.Certificate {
	var outer struct {
		Body, Algorithm asn1.RawValue
		Signature       asn1.BitString
	}
	var sig struct{ R, S *big.Int }
	must(asn1.Unmarshal(c.Raw, &outer))
	must(asn1.Unmarshal(c.Signature, &sig))
	sig.S.Sub(elliptic.P256().Params().N, sig.S)
	negated := must(asn1.Marshal(sig))
	outer.Signature = asn1.BitString{Bytes: negated, BitLength: 8 * len(negated)}
	return must(x509.ParseCertificate(must(asn1.Marshal(outer))))
}

func TestDenyListEntries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		chain := chainThroughIntermediate(t, dir)
		altered := []*x509.Certificate{withNegatedSignature(chain[0]), withNegatedSignature(chain[1])}
		for text, revoked := range map[string]bool{
			"serial 0A:BC:DE:F0:12:34:56:78 # a comment":                true,
			fmt.Sprint("serial ", chain[0].SerialNumber):                true,
			"fingerprint " + strings.ToUpper(pki.Fingerprint(chain[0])): true,
			"fingerprint " + pki.Fingerprint(chain[1]):                  true,
			"\r\n  name\t\"ann lee\"\r\n":                               true,
			"name ann.example.org":                                      true,
			"name ann":                                                  false,
			"serial 1000":                                               false, // of the intermediate authority
			"# name Ann Lee":                                            false,
		} {
			server, write := withDenyList(t, issueNode(t, dir, "n1"))
			peers := []*pki.Peer{must(server.NewPeer(chain, nil)), must(server.NewPeer(altered, nil))}
			write(text)
			for i, p := range peers {
				if _, got := errors.AsType[*pki.RevokedError](p.Verify()); got != revoked || (p.Err() != nil) != revoked {
					t.Errorf("%q, peer %d: got %v, want revoked: %v", text, i, p.Err(), revoked)
				}
			}
		}
	})
}

func TestPeerExpiresWithItsAuthority(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		chain := chainThroughIntermediate(t, dir)
		p := must(openTLS(t, issueNode(t, dir, "n1")).NewPeer(chain, nil))
		time.Sleep(time.Hour)
		if err := p.Verify(); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Millisecond)
		if p.Err() == nil || p.Verify() == nil {
			t.Error("the peer is still valid after its intermediate authority has expired")
		}
	})
}

func TestMalformedDenyListIsRefused(t *testing.T) {
	path := filepath.Join(t.TempDir(), pki.DenyListFile)
	if _, err := pki.OpenDenyList(path, true, nil); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("a missing file: got %v", err)
	}
	for _, line := range []string{
		"ann", "serail 12", "serial=12", "serial", "serial 12 34", "fingerprint 12ab", "name", `name "ann`, "name shop-*",
		"name shop, other", "name shop other", "name shop,other", `name "shop" "other"`, `name ""`,
	} {
		if err := os.WriteFile(path, []byte("name bob\n"+line), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := pki.OpenDenyList(path, false, nil); err == nil || !strings.Contains(err.Error(), path+": line 2: ") {
			t.Errorf("%q: got %v, want an error with the file and the line", line, err)
		}
	}
}

// No accident with the file restores a revoked certificate. Deleting its line does.
func TestDenyListNeverFailsOpen(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		server, write := withDenyList(t, issueNode(t, dir, "n1"))
		clients := map[string]*pki.TLS{"ann": openTLS(t, issueClient(t, dir, "ann")), "bob": openTLS(t, issueClient(t, dir, "bob"))}
		expect := func(step, want string, invalid bool) {
			t.Helper()
			for name, client := range clients {
				_, errs := handshake(asClient(client.ClientConfig(), "localhost"), asServer(server.ServerConfig()))
				if refused := errs[1] != nil; refused != strings.Contains(want, name) {
					t.Errorf("%s: %s got %v, want that %q are refused", step, name, errs[1], want)
				}
			}
			if _, _, err := server.DenyList().Status(); (err != nil) != invalid {
				t.Errorf("%s: the status is %v", step, err)
			}
		}
		expect("no file", "", false)
		write("name ann")
		expect("one entry", "ann", false)
		write("")
		expect("truncated by an editor", "ann", false)
		for range 3 {
			write("nmae ann\nname bob")
			expect("malformed", "ann bob", true)
		}
		path, _, _ := server.DenyList().Status()
		if err := os.Remove(path); err != nil {
			t.Fatal(err)
		}
		for range 3 {
			time.Sleep(pki.RecheckInterval)
			expect("deleted", "ann bob", true)
		}
		write("name bob")
		expect("repaired", "ann bob", false)
		time.Sleep(pki.RecheckInterval)
		expect("repaired and unchanged", "bob", false)
	})
}

// A node also refuses revoked servers, and closes its connections to them.
func TestRevokedServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		server := openTLS(t, issueNode(t, dir, "n1"))
		client, write := withDenyList(t, issueNode(t, dir, "n2"))
		dial := func() (net.Conn, error) {
			listener := bufconn.Listen(1 << 16)
			defer listener.Close()
			go func() { _, _, _ = server.Credentials().ServerHandshake(must(listener.Accept())) }()
			conn, _, err := client.Credentials().ClientHandshake(t.Context(), "localhost", must(listener.Dial()))
			return conn, err
		}
		conn := must(dial())
		write("name n1.test.tkcoord")
		if _, err := conn.Read(make([]byte, 1)); err == nil { // blocks until the connection is closed
			t.Error("read from a revoked server")
		}
		_ = conn.Close()
		if _, err := dial(); err == nil {
			t.Error("a gRPC client accepts a revoked server")
		}
		n1 := must(tls.LoadX509KeyPair(filepath.Join(dir, "node-n1.pem"), filepath.Join(dir, "node-n1-key.pem"))).Leaf
		state := tls.ConnectionState{ServerName: "localhost", PeerCertificates: []*x509.Certificate{n1}}
		if client.ClientConfig().VerifyConnection(state) == nil {
			t.Error("a Raft client accepts a revoked server")
		}
		if err := server.UseDenyList(client.DenyList()); err == nil {
			t.Error("a node starts with a revoked certificate")
		}
	})
}

func TestDenyEntryWithSpacesCanBeReadBack(t *testing.T) {
	want := must(pki.ParseDenyEntry(pki.ByName, "Lee, Ann"))
	if got, err := pki.ParseDenyList([]byte(want.String())); err != nil || len(got) != 1 || got[0] != want {
		t.Errorf("got %v, %v; want %v", got, err, want)
	}
}
