// Package ca is a small certificate authority. It creates the authority's key and issues the
// certificates of nodes and clients as PEM files. Package pki reads those files. The two packages
// are separate so that programs which only use certificates, such as the SDK, do not link this one.
package ca

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/pki"
)

// A Request describes a certificate to issue.
type Request struct {
	Dir     string // directory with the authority's files; the new files are written there
	Cluster string
	Name    string // name of the node or the client
	// Role is the client's role, and Policies are the policies that the client may use, with an
	// empty list meaning all. By default, a cluster refuses a client without a role. IssueNode
	// ignores both fields.
	Role     access.Role
	Policies []string
	// Hosts are the DNS names and IP addresses, in addition to localhost, at which clients reach a
	// node. A client that dials any other name rejects the node's certificate. IssueClient ignores
	// Hosts.
	Hosts []string
	// Validity is how long the certificate is valid from now, at most until the authority expires.
	// The certificate is also backdated by a day, for machines whose clocks are behind.
	Validity time.Duration
}

// The authority's files in its directory.
const (
	caCertFile = "ca.pem"
	caKeyFile  = "ca-key.pem"
)

// backdate is how long before its issue a certificate becomes valid.
const backdate = 24 * time.Hour

// Create creates a certificate authority in dir. It writes ca.pem, which every node and client
// needs, and ca-key.pem, which must stay secret and is needed only to issue certificates. If dir
// already has an authority, Create fails with os.ErrExist and changes nothing.
func Create(dir string, validity time.Duration) error {
	if _, err := os.Stat(filepath.Join(dir, caKeyFile)); err == nil {
		return fmt.Errorf("certificate authority in %s: %w", dir, os.ErrExist)
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	t := template("tkcoord authority", validity)
	t.IsCA, t.BasicConstraintsValid, t.MaxPathLenZero = true, true, true
	t.KeyUsage = x509.KeyUsageCertSign | x509.KeyUsageCRLSign
	return writePair(dir, "ca", t, t, key, key)
}

// IssueNode issues a node's certificate, which is valid for both server and client authentication.
// It writes node-NAME.pem and node-NAME-key.pem, and returns their paths. It replaces existing
// files, and a running node picks up the new ones.
func IssueNode(r Request) (pki.Files, error) {
	t := template(r.Name, r.Validity)
	t.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
	t.DNSNames = []string{access.NodeName(r.Name, r.Cluster), "localhost"}
	t.IPAddresses = []net.IP{net.IPv4(127, 0, 0, 1), net.IPv6loopback}
	for _, h := range r.Hosts {
		if ip := net.ParseIP(h); ip != nil {
			t.IPAddresses = append(t.IPAddresses, ip)
		} else {
			t.DNSNames = append(t.DNSNames, h)
		}
	}
	return issue(r, "node-"+r.Name, t)
}

// IssueClient issues a client's certificate, and writes client-NAME.pem and client-NAME-key.pem.
// The client's name appears only in the subject, because with a DNS name the client could
// impersonate a node.
func IssueClient(r Request) (pki.Files, error) {
	t := template(r.Name, r.Validity)
	t.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	if r.Role != access.None {
		t.URIs = access.URIs(r.Cluster, r.Role, r.Policies)
	}
	return issue(r, "client-"+r.Name, t)
}

func issue(r Request, file string, t *x509.Certificate) (pki.Files, error) {
	if err := errors.Join(access.CheckLabel("name", r.Name), access.CheckLabel("cluster", r.Cluster)); err != nil {
		return pki.Files{}, err
	}
	f := pki.Files{
		Cert: filepath.Join(r.Dir, file+".pem"),
		Key:  filepath.Join(r.Dir, file+"-key.pem"),
		CA:   filepath.Join(r.Dir, caCertFile),
	}
	authority, err := tls.LoadX509KeyPair(f.CA, filepath.Join(r.Dir, caKeyFile))
	if err != nil {
		return pki.Files{}, fmt.Errorf("read the certificate authority: %w", err)
	}
	if t.NotAfter.After(authority.Leaf.NotAfter) {
		t.NotAfter = authority.Leaf.NotAfter
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return pki.Files{}, err
	}
	return f, writePair(r.Dir, file, t, authority.Leaf, key, authority.PrivateKey)
}

func template(name string, validity time.Duration) *x509.Certificate {
	now := time.Now()
	return &x509.Certificate{
		SerialNumber: new(big.Int).SetBytes(serial()),
		Subject:      pkix.Name{CommonName: name, Organization: []string{"tkcoord"}},
		NotBefore:    now.Add(-backdate),
		NotAfter:     now.Add(validity),
		KeyUsage:     x509.KeyUsageDigitalSignature,
	}
}

func serial() []byte {
	b := make([]byte, 16)
	rand.Read(b)
	b[0] &= 0x7f // keep the sign bit clear
	return b
}

// writePair signs a certificate and writes it and its key. It writes the key first, so that a
// process that watches the certificate file always finds the matching key.
func writePair(dir, name string, t, parent *x509.Certificate, key *ecdsa.PrivateKey, signer crypto.PrivateKey) error {
	der, err := x509.CreateCertificate(rand.Reader, t, parent, &key.PublicKey, signer)
	if err != nil {
		return fmt.Errorf("sign the certificate of %s: %w", name, err)
	}
	secret, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	if err := writePEM(filepath.Join(dir, name+"-key.pem"), "PRIVATE KEY", secret, 0o600); err != nil {
		return err
	}
	return writePEM(filepath.Join(dir, name+".pem"), "CERTIFICATE", der, 0o644)
}

// writePEM replaces a file atomically, so that readers never see a partial file.
func writePEM(path, kind string, der []byte, mode os.FileMode) (err error) {
	f, err := os.CreateTemp(filepath.Dir(path), ".new-*") // mode 0600
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, os.Remove(f.Name()))
		}
	}()
	err = errors.Join(pem.Encode(f, &pem.Block{Type: kind, Bytes: der}), f.Chmod(mode), f.Sync(), f.Close())
	if err != nil {
		return err
	}
	return os.Rename(f.Name(), path)
}
