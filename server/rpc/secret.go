package rpc

import (
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"net"
	"net/netip"
	"regexp"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
)

// A secretGate permits calls of one service to those who show its secret or, if
// none is set, to processes of this machine, as in the contract.
type secretGate struct {
	name    string          // that errors begin with
	header  string          // request metadata that may carry the secret
	secrets func() []string // that are good at present: several while one takes the place of another
}

// secretsOf returns f, or what returns no secrets if that is nil.
func secretsOf(f func() []string) func() []string {
	if f == nil {
		return func() []string { return nil }
	}
	return f
}

// authorize returns nil, or a status that says what is missing.
func (g *secretGate) authorize(ctx context.Context) error {
	if len(g.secrets()) == 0 {
		p, ok := peer.FromContext(ctx)
		if ok && p.Addr != nil && isLocalAddress(p.Addr.Network(), p.Addr.String()) {
			return nil
		}
		return status.Errorf(codes.Unauthenticated, "%s: no secret is set, so only callers on the node's own machine are served: "+
			"call from there, or set --%s-secret at all nodes", g.name, g.name)
	}
	return g.checkDigest(presentedDigest(ctx, g.header))
}

// checkDigest is permit by what a caller showed, where a secret is set.
func (g *secretGate) checkDigest(presented []byte) error {
	if len(presented) == 0 {
		return status.Errorf(codes.Unauthenticated, "%s: a secret is wanted, in %s or as a bearer token in authorization", g.name, g.header)
	}
	right := 0
	for _, s := range g.secrets() {
		right |= subtle.ConstantTimeCompare(presented, digestOf(s))
	}
	if right != 1 {
		return status.Errorf(codes.Unauthenticated, "%s: the secret is not the right one", g.name)
	}
	return nil
}

var bearer = regexp.MustCompile(`(?i)^bearer\s+(.+)$`)

// presentedDigest returns the digest of the secret that a caller presents in a header or as a
// bearer token, nil for none.
func presentedDigest(ctx context.Context, header string) []byte {
	if all := metadata.ValueFromIncomingContext(ctx, header); len(all) > 0 && all[0] != "" {
		return digestOf(all[0])
	}
	if all := metadata.ValueFromIncomingContext(ctx, "authorization"); len(all) > 0 {
		if m := bearer.FindStringSubmatch(all[0]); m != nil {
			return digestOf(m[1])
		}
	}
	return nil
}

// digestOf makes all secrets equally long, so that a comparison always takes the
// same time.
func digestOf(secret string) []byte {
	sum := sha256.Sum256([]byte(secret))
	return sum[:]
}

// isLocalAddress reports whether a peer's address is one that only processes of
// this machine have.
func isLocalAddress(network, address string) bool {
	if network == "unix" {
		return true
	}
	scheme, rest, ok := strings.Cut(address, ":")
	switch {
	case ok && scheme == "unix":
		return true
	case ok && (scheme == "ipv4" || scheme == "ipv6"):
		address = rest
	}
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		host = strings.TrimSuffix(strings.TrimPrefix(address, "["), "]")
	}
	if host == "localhost" {
		return true
	}
	ip, err := netip.ParseAddr(host)
	return err == nil && ip.Unmap().IsLoopback()
}
