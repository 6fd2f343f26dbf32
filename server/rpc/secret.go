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

// A secretGate restricts one service as the ThrottleKit contract specifies: callers must present
// the service's shared secret or, if no secret is set, run on this machine.
// Server.checkServiceSecret also admits callers that have a role if no secret is set.
type secretGate struct {
	// name is the service's name in error messages and flags.
	name string
	// header is the request metadata key that may carry the secret.
	header string
	// secrets returns the secrets that are currently accepted. There are several during a rotation.
	secrets func() []string
	// admitsRemote is true if, while no secret is set, callers on other machines are served too.
	admitsRemote bool
}

// secretsOf returns f or, if f is nil, a function that returns no secrets.
func secretsOf(f func() []string) func() []string {
	if f == nil {
		return func() []string { return nil }
	}
	return f
}

// authorize returns nil if the caller in ctx may use the service, and otherwise a status error that
// says what is missing.
func (g *secretGate) authorize(ctx context.Context) error {
	if len(g.secrets()) == 0 {
		p, ok := peer.FromContext(ctx)
		isLocal := ok && p.Addr != nil && isLocalAddress(p.Addr.Network(), p.Addr.String())
		if isLocal || g.admitsRemote {
			return nil
		}
		return status.Errorf(codes.Unauthenticated, "%s: no secret is set, so only callers on the node's own machine are served: "+
			"call from there, or set --%s-secret at all nodes", g.name, g.name)
	}
	return g.checkDigest(presentedDigest(ctx, g.header))
}

// checkDigest returns nil if presented is the digest of one of the accepted secrets.
func (g *secretGate) checkDigest(presented []byte) error {
	if len(presented) == 0 {
		return status.Errorf(codes.Unauthenticated, "%s: a secret is required, in %s or as a bearer token in authorization",
			g.name, g.header)
	}
	right := 0
	for _, s := range g.secrets() {
		right |= subtle.ConstantTimeCompare(presented, digestOf(s))
	}
	if right != 1 {
		return status.Errorf(codes.Unauthenticated, "%s: the secret is incorrect", g.name)
	}
	return nil
}

// bearer matches an authorization header that has a bearer token, and captures the token.
var bearer = regexp.MustCompile(`(?i)^bearer\s+(.+)$`)

// presentedDigest returns the digest of the secret that the caller sent in the given header or as a
// bearer token, or nil if the caller sent none.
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

// digestOf hashes a secret. All digests have the same length, so comparing them takes constant
// time.
func digestOf(secret string) []byte {
	sum := sha256.Sum256([]byte(secret))
	return sum[:]
}

// isLocalAddress reports whether a peer's address is a Unix socket or a loopback address.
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
