package pki

import (
	"crypto/tls"
	"crypto/x509"

	"google.golang.org/grpc/credentials"
)

// CredentialsWith returns credentials for a gRPC server that also accepts client certificates from
// additional CAs. extraCAs is called at each handshake and returns those CAs.
//
// NB: Before it trusts the content of a client's certificate, the server must call NewPeer with
// only the CAs that are trusted for that client.
func (t *TLS) CredentialsWith(extraCAs func() []*x509.Certificate) credentials.TransportCredentials {
	c := t.ServerConfig()
	own := c.GetConfigForClient
	c.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		c, err := own(hello)
		if more := extraCAs(); err == nil && len(more) > 0 {
			c.ClientCAs = c.ClientCAs.Clone()
			for _, authority := range more {
				c.ClientCAs.AddCert(authority)
			}
		}
		return c, err
	}
	return credentials.NewTLS(c)
}
