package pki

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/internal/security/secretfile"
	"google.golang.org/grpc/credentials"
)

// SystemAuthorities stands for the CAs that the operating system trusts, in place of the name of a file.
const SystemAuthorities = "system"

// ServerOnlyCredentials returns credentials for a gRPC client that has a token instead of a certificate.
// Each handshake verifies the server against the CAs that are then in the PEM file caFile or, while that file
// is unreadable, against those that were last read from it. caFile may be SystemAuthorities.
func ServerOnlyCredentials(caFile string) (credentials.TransportCredentials, error) {
	if caFile == SystemAuthorities {
		return trusting(nil), nil
	}
	pool, err := ReadPool(caFile)
	if err != nil {
		return nil, fmt.Errorf("authority %q: %w", caFile, err)
	}
	c := serverOnlyCredentials{TransportCredentials: trusting(pool), pool: new(atomic.Pointer[x509.CertPool])}
	c.pool.Store(pool)
	c.reader = secretfile.NewChecker(caFile, func() error {
		pool, err := ReadPool(caFile)
		if err == nil {
			c.pool.Store(pool)
		}
		return err
	})
	return c, nil
}

type serverOnlyCredentials struct {
	credentials.TransportCredentials
	reader *secretfile.Reader // updates pool
	pool   *atomic.Pointer[x509.CertPool]
}

// trusting allows TLS 1.2, because the server may be a proxy in front of the nodes.
func trusting(pool *x509.CertPool) credentials.TransportCredentials {
	return credentials.NewTLS(&tls.Config{MinVersion: tls.VersionTLS12, RootCAs: pool})
}

// ClientHandshake implements credentials.TransportCredentials.
func (c serverOnlyCredentials) ClientHandshake(ctx context.Context, name string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	_ = c.reader.Read() // After an error, the last authorities stay in use.
	return trusting(c.pool.Load()).ClientHandshake(ctx, name, conn)
}

// Clone implements credentials.TransportCredentials.
func (c serverOnlyCredentials) Clone() credentials.TransportCredentials { return c }
