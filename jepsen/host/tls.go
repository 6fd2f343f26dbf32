package host

import (
	"crypto/rand"
	"encoding/base64"
	"errors"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
)

// openTLS makes the authority of the run and the harness's own certificate.
func (c *Cluster) openTLS() error {
	dir := c.tlsDir()
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	if err := ca.Create(dir, certValidity); err != nil && !errors.Is(err, os.ErrExist) {
		return err
	}
	if err := c.writeGossipKey(); err != nil {
		return err
	}
	files, err := c.ClientTLS(c.Prefix() + controlName)
	if err != nil {
		return err
	}
	c.files = files
	c.tls, err = files.Open(c.cfg.Log)
	return err
}

// writeGossipKey creates the gossip key of the run, unless another cluster of the run has done so. Nodes with TLS run
// without --insecure, so they need a key when they listen in a network namespace.
func (c *Cluster) writeGossipKey() error {
	if _, err := os.Stat(c.gossipKeyFile()); !errors.Is(err, os.ErrNotExist) {
		return err
	}
	key := make([]byte, 32)
	_, _ = rand.Read(key) // never fails
	return os.WriteFile(c.gossipKeyFile(), base64.StdEncoding.AppendEncode(nil, key), 0o600)
}

func (c *Cluster) gossipKeyFile() string { return filepath.Join(c.tlsDir(), "gossip.key") }

const certValidity = 7 * 24 * time.Hour

func (c *Cluster) tlsDir() string { return filepath.Join(c.cfg.Dir, "tls") }

// ClientTLS certifies a client of the cluster, which must have been opened with
// TLS.
func (c *Cluster) ClientTLS(name string) (pki.Files, error) {
	return c.issueClient(name, access.Operator)
}

func (c *Cluster) issueClient(name string, role access.Role) (pki.Files, error) {
	return ca.IssueClient(ca.Request{Dir: c.tlsDir(), Cluster: c.Name(), Name: name, Role: role, Validity: certValidity})
}

// certify makes a node's certificate and returns the flags for it.
func (c *Cluster) certify(name string, p place) ([]string, error) {
	f, err := ca.IssueNode(ca.Request{
		Dir: c.tlsDir(), Cluster: c.Name(), Name: name, Validity: certValidity,
		Hosts: []string{p.listen.String(), p.public.String()},
	})
	if err != nil {
		return nil, err
	}
	if c.cfg.Standalone {
		return tlsFlags(f), nil
	}
	return append(tlsFlags(f), "--gossip-key-file="+c.gossipKeyFile()), nil
}

// tlsFlags returns the flags that give tkcoord a certificate.
func tlsFlags(f pki.Files) []string {
	return []string{"--tls-cert=" + f.Cert, "--tls-key=" + f.Key, "--tls-ca=" + f.CA}
}

// Credentials are those of the harness towards nodes.
func (c *Cluster) Credentials() credentials.TransportCredentials {
	if c.tls == nil {
		return insecure.NewCredentials()
	}
	return c.tls.Credentials()
}
