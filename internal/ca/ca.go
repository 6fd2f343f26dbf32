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

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/internal/pki"
)

// A Request says what to certify.
type Request struct {
	Dir     string // of the authority's files; the new ones go there too
	Cluster string
	Name    string // of the node or the client
	// Role is what a client may do, and Policies are those that it may use; none is all.
	// Without a role a cluster refuses the client, unless it is told otherwise. Not used
	// for certificates of nodes.
	Role     access.Role
	Policies []string
	// Hosts are the DNS names and IP addresses at which clients reach a node,
	// beside localhost. Clients that dial another one refuse the node. Not used
	// for certificates of clients.
	Hosts []string
	// Validity counts from a day ago, for machines whose clocks are late.
	Validity time.Duration
}

// The authority's files in its directory.
const (
	caCertFile = "ca.pem"
	caKeyFile  = "ca-key.pem"
)

// backdate is how long before its issue a certificate becomes valid.
const backdate = 24 * time.Hour

// Create makes a certificate authority: ca.pem, which every node and client
// needs, and ca-key.pem, which must stay secret and is needed only to issue
// certificates. If there is an authority already, it fails with os.ErrExist and
// changes nothing.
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

// IssueNode certifies a node, for both ends of its connections, and returns the
// files: node-NAME.pem and node-NAME-key.pem. It replaces existing files, and
// running nodes begin to use the new ones.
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

// IssueClient certifies a client: client-NAME.pem and client-NAME-key.pem. The
// name is only its subject. With it as a DNS name the client could pose as a
// node.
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
	b[0] &= 0x7f // positive
	return b
}

// writePair signs a certificate and writes it and its key, the key first: who
// watches the certificate finds the key that belongs to it.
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

// writePEM replaces a file in one step, so that nobody reads half of it.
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
