package pki

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"

	"google.golang.org/grpc/credentials"
)

// ServerConfig returns a configuration for a listener. It requires a client certificate from a
// trusted CA. Session resumption is disabled, so that every handshake verifies the certificate
// against the current CAs.
func (t *TLS) ServerConfig() *tls.Config { return t.ServerConfigWith(ListenerOptions{}) }

// ClientConfig returns a configuration for dialing by DNS name. ServerName must be a DNS name. With
// an IP address every server is rejected, because crypto/tls does not pass the dialed address to
// VerifyConnection. gRPC clients use Credentials, which supports both.
func (t *TLS) ClientConfig() *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &t.identity().cert, nil
		},
		// NB: The built-in verification is disabled because it would only know the CAs from when
		// the configuration was created. verifyServer performs the same check with the current CAs.
		InsecureSkipVerify: true,
		VerifyConnection:   t.verifyServer,
	}
}

func (t *TLS) verifyServer(c tls.ConnectionState) error {
	if c.ServerName == "" {
		return errors.New("no DNS name to verify the server by")
	}
	opts := x509.VerifyOptions{Roots: t.identity().ca, DNSName: c.ServerName, Intermediates: x509.NewCertPool()}
	for _, cert := range c.PeerCertificates[1:] {
		opts.Intermediates.AddCert(cert)
	}
	chains, err := c.PeerCertificates[0].Verify(opts)
	if err != nil {
		return err
	}
	_, err = t.denyList.current().filter(chains)
	return err
}

// Credentials returns credentials for gRPC servers and clients.
func (t *TLS) Credentials() credentials.TransportCredentials {
	return &grpcCredentials{credentials.NewTLS(t.ServerConfig()), t}
}

// grpcCredentials performs each client handshake with the current content of the files, and with
// all the checks of credentials.NewTLS.
type grpcCredentials struct {
	credentials.TransportCredentials // for servers
	tls                              *TLS
}

// ClientHandshake implements credentials.TransportCredentials.
func (c *grpcCredentials) ClientHandshake(ctx context.Context, authority string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	id := c.tls.identity()
	secured, info, err := credentials.NewTLS(&tls.Config{
		MinVersion: tls.VersionTLS13,
		// The certificate is sent even if the server does not list its authority, so that the server
		// can report who was refused and why.
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &id.cert, nil },
		RootCAs:              id.ca,
		VerifyConnection:     c.tls.refuseRevoked,
	}).ClientHandshake(ctx, authority, conn)
	if err != nil || c.tls.denyList == nil {
		return secured, info, err
	}
	return c.tls.closeWhenRevoked(secured, conn, info.(credentials.TLSInfo).State.VerifiedChains), info, nil
}

// Clone implements credentials.TransportCredentials.
func (c *grpcCredentials) Clone() credentials.TransportCredentials { return c.tls.Credentials() }
