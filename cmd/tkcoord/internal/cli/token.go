package cli

import (
	"crypto/tls"
	"fmt"
	"log/slog"
	"os"

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/internal/pki"
	"github.com/tkcoord/tkcoord/internal/secretfile"
	"google.golang.org/grpc/credentials"
)

// tokenVariable may have a token. There is no flag for it: others can read command lines.
const tokenVariable = "TKCOORD_TOKEN"

// token returns what shows the token of this user, nil if there is none.
func (o *options) token() (credentials.PerRPCCredentials, error) {
	if o.tokenFile != "" {
		t, err := secretfile.OpenToken(o.tokenFile, slog.New(slog.DiscardHandler))
		if err != nil {
			return nil, fmt.Errorf("--token-file: %w", err)
		}
		return t, nil
	}
	text := os.Getenv(tokenVariable)
	if text == "" {
		return nil, nil
	}
	if !access.IsSendable(text) {
		return nil, fmt.Errorf("%s: want printable ASCII characters without spaces", tokenVariable)
	}
	return secretfile.FixedToken(text), nil
}

// isServerOnly reports whether only the server has a certificate, as where a proxy ends TLS.
func (t tlsFlags) isServerOnly() bool { return t == tlsFlags{ca: t.ca} }

// serverOnlyCredentials returns credentials that check the server and show no certificate.
func (t tlsFlags) serverOnlyCredentials() (credentials.TransportCredentials, error) {
	pool, err := pki.ReadPool(t.ca)
	if err != nil {
		return nil, fmt.Errorf("--tls-ca: %w", err)
	}
	return credentials.NewTLS(&tls.Config{MinVersion: tls.VersionTLS12, RootCAs: pool}), nil
}
