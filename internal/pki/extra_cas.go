package pki

import (
	"crypto/tls"
	"crypto/x509"

	"google.golang.org/grpc/credentials"
)

// CredentialsWith returns credentials for a gRPC server that also accepts clients of other
// authorities. guests returns these authorities at each handshake. NB: the server must call NewPeer, with
// only the authorities that are trusted for that client, before it believes what a certificate says.
func (t *TLS) CredentialsWith(guests func() []*x509.Certificate) credentials.TransportCredentials {
	c := t.ServerConfig()
	own := c.GetConfigForClient
	c.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		c, err := own(hello)
		if more := guests(); err == nil && len(more) > 0 {
			c.ClientCAs = c.ClientCAs.Clone()
			for _, authority := range more {
				c.ClientCAs.AddCert(authority)
			}
		}
		return c, err
	}
	return credentials.NewTLS(c)
}
