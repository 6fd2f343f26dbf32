package cli

import (
	"fmt"
	"log/slog"
	"os"

	"google.golang.org/grpc/credentials"

	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/secretfile"
)

// tokenVariable is the environment variable for the user's token. No flag takes the token itself,
// because other users can read command lines.
const tokenVariable = "TKCOORD_TOKEN"

// token returns credentials that send the user's token with each RPC, or nil if there is no token.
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

// isServerOnly reports whether no TLS flag other than --tls-ca is set, so that the client has no
// certificate. Such a client needs a token.
func (t tlsFlags) isServerOnly() bool { return t == tlsFlags{ca: t.ca} }
