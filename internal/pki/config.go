package pki

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"

	"google.golang.org/grpc/credentials"
)

// ServerConfig returns a configuration for a listener. It asks for a client
// certificate from one of the authorities. Sessions are not resumed, so that
// each handshake checks the certificate against the present authorities.
func (t *TLS) ServerConfig() *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13,
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
			id := t.identity()
			return &tls.Config{
				MinVersion:             tls.VersionTLS13,
				Certificates:           []tls.Certificate{id.cert},
				ClientAuth:             tls.RequireAndVerifyClientCert,
				ClientCAs:              id.ca,
				SessionTicketsDisabled: true,
				VerifyConnection:       t.refuseRevoked,
			}, nil
		},
	}
}

// ClientConfig returns a configuration for dialling by DNS name. ServerName
// must be a DNS name: with an IP address every server is refused, because
// crypto/tls does not tell VerifyConnection what was dialled. gRPC clients use
// Credentials, which works with both.
func (t *TLS) ClientConfig() *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &t.identity().cert, nil
		},
		// NB: the check of crypto/tls is off because it knows only the authorities
		// from when the configuration was made. verifyServer makes the same check.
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

// grpcCredentials make each client handshake with the files' present content,
// with all the checks that credentials.NewTLS has.
type grpcCredentials struct {
	credentials.TransportCredentials // for servers
	tls                              *TLS
}

// ClientHandshake implements credentials.TransportCredentials.
func (c *grpcCredentials) ClientHandshake(ctx context.Context, authority string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	id := c.tls.identity()
	secured, info, err := credentials.NewTLS(&tls.Config{
		MinVersion:       tls.VersionTLS13,
		Certificates:     []tls.Certificate{id.cert},
		RootCAs:          id.ca,
		VerifyConnection: c.tls.refuseRevoked,
	}).ClientHandshake(ctx, authority, conn)
	if err != nil || c.tls.denyList == nil {
		return secured, info, err
	}
	return c.tls.closeWhenRevoked(secured, conn, info.(credentials.TLSInfo).State.VerifiedChains), info, nil
}

// Clone implements credentials.TransportCredentials.
func (c *grpcCredentials) Clone() credentials.TransportCredentials { return c.tls.Credentials() }
