package pki

import (
	"crypto/tls"
	"crypto/x509"
)

// ListenerOptions let a listener accept more clients than those with a certificate from the CA file.
// The functions are called at each handshake, and may be nil.
type ListenerOptions struct {
	// ExtraCAs returns further CAs whose client certificates pass the handshake.
	//
	// NB: Before it trusts the content of a client's certificate, the server must call NewPeer with
	// only the CAs that are trusted for that client.
	ExtraCAs func() []*x509.Certificate
	// IsCertificateOptional reports whether a client may present no certificate. The server must
	// authenticate such a client in another way. A certificate that is presented is always verified.
	IsCertificateOptional func() bool
}

// ServerConfigWith is like ServerConfig, and also accepts the clients that o describes.
func (t *TLS) ServerConfigWith(o ListenerOptions) *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13,
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
			id := t.identity()
			c := &tls.Config{
				MinVersion:             tls.VersionTLS13,
				Certificates:           []tls.Certificate{id.cert},
				ClientAuth:             tls.RequireAndVerifyClientCert,
				ClientCAs:              withExtraCAs(id.ca, o.ExtraCAs),
				SessionTicketsDisabled: true,
				VerifyConnection:       t.refuseRevoked,
			}
			if t.isServerOnly {
				c.ClientAuth = tls.NoClientCert
			} else if o.IsCertificateOptional != nil && o.IsCertificateOptional() {
				c.ClientAuth = tls.VerifyClientCertIfGiven
			}
			return c, nil
		},
	}
}

// withExtraCAs returns a pool with the CAs of pool and of extraCAs, which may be nil. It does not modify pool.
func withExtraCAs(pool *x509.CertPool, extraCAs func() []*x509.Certificate) *x509.CertPool {
	if extraCAs == nil {
		return pool
	}
	pool = pool.Clone()
	for _, authority := range extraCAs() {
		pool.AddCert(authority)
	}
	return pool
}
