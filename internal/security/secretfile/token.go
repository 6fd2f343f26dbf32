package secretfile

import (
	"context"
	"errors"
	"log/slog"
	"strings"
)

// A Token is a bearer token with which a program authenticates. It implements gRPC's
// credentials.PerRPCCredentials.
type Token struct{ current func() string }

// FixedToken returns a token that never changes.
func FixedToken(text string) Token { return Token{func() string { return text }} }

// IsToken reports whether text consists of one or more printable ASCII characters, without spaces.
func IsToken(text string) bool {
	return text != "" && !strings.ContainsFunc(text, func(r rune) bool { return r <= ' ' || r > '~' })
}

// OpenToken returns the token in a file, which is read again when it changes.
func OpenToken(path string, log *slog.Logger) (Token, error) {
	f, err := Open(path, log, func(text []byte) (string, error) {
		t := strings.TrimSpace(string(text))
		if !IsToken(t) {
			return "", errors.New("want one token of printable ASCII characters without spaces, and nothing else")
		}
		return t, nil
	})
	if err != nil {
		return Token{}, err
	}
	return Token{f.Current}, nil
}

// GetRequestMetadata returns the authorization header that carries the token.
func (t Token) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + t.current()}, nil
}

// RequireTransportSecurity returns false, because a program in a service mesh sends plaintext to
// its proxy.
func (Token) RequireTransportSecurity() bool { return false }
