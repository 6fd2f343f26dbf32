package guard

import (
	"cmp"
	"crypto/sha256"
	"crypto/subtle"
	"net"
	"net/netip"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// checkServiceSecret applies the ThrottleKit contract's access rules for the Fleet and Monitor
// services, and returns nil for other services. Admin.GetActivity counts as a method of Monitor. If
// the service has a secret, the caller must present it. Otherwise the caller must be on this
// machine or have a role. Fleet is refused to everyone while no policy has fleetLeases.
func (g *Guard) checkServiceSecret(a *arrival, c *incoming.Caller, method string) error {
	var gate *secretGate
	switch service, _, _ := strings.Cut(strings.TrimPrefix(method, "/"), "/"); {
	case service == throttlekitv1.Fleet_ServiceDesc.ServiceName:
		if g.fleetDisabled() {
			return errNoFleet
		}
		gate = &g.fleetGate
	case service == throttlekitv1.Monitor_ServiceDesc.ServiceName, method == tkcoordv1.Admin_GetActivity_FullMethodName:
		gate = &g.monitorGate
	default:
		return nil
	}
	err := gate.authorizeCaller(a, c)
	if err != nil {
		g.refusals.recordForbidden(c, method, status.Convert(err).Message(), true)
	}
	return err
}

// fleetDisabled reports whether the Fleet service is unavailable because no policy has fleetLeases.
// It returns false if the node is not ready, because the replica may then be behind, and the leader
// must decide.
func (g *Guard) fleetDisabled() bool {
	if g.catalog.Current().ServesFleet || g.node.CheckJoined() != nil {
		return false
	}
	g.catalog.Refresh() // The catalog may lag behind the replica.
	return !g.catalog.Current().ServesFleet
}

// errNoFleet is returned while no policy has fleetLeases. The Fleet service then appears not to exist.
var errNoFleet = status.Error(codes.Unimplemented, "unknown service "+throttlekitv1.Fleet_ServiceDesc.ServiceName)

// checkMaySeeKeys returns the value of incoming.Call.KeysRefusal. It records no refusal, because the caller may still get counts.
func (g *Guard) checkMaySeeKeys(a *arrival, c *incoming.Caller, method string) error {
	switch {
	case method == tkcoordv1.Admin_GetTraffic_FullMethodName:
		return g.monitorGate.authorizeCaller(a, c)
	case !isObserveMethod(method):
		return nil
	case g.IsAuthDisabled(): // Anyone can claim to be a node, so the rules of Monitor apply.
		return g.monitorGate.authorize(a)
	case c.Role != access.Node:
		return status.Error(codes.PermissionDenied, "only nodes of this cluster may call this service")
	}
	return nil
}

func isObserveMethod(method string) bool { return strings.HasPrefix(method, "/tkcoord.v1.Observe/") }

// A secretGate restricts one service as the ThrottleKit contract specifies: callers must present
// the service's shared secret or, if no secret is set, run on this machine.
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

// authorizeCaller is like authorize, but also accepts a caller that has a role while no secret is set.
func (g *secretGate) authorizeCaller(a *arrival, c *incoming.Caller) error {
	if c.Role != access.None && len(g.secrets()) == 0 {
		return nil
	}
	return g.authorize(a)
}

// authorize returns nil if the client may use the service, and otherwise a status error that
// says what is missing.
func (g *secretGate) authorize(a *arrival) error {
	if len(g.secrets()) == 0 {
		isLocal := a.address != nil && isLocalAddress(a.address.Network(), a.address.String())
		if isLocal || g.admitsRemote {
			return nil
		}
		return status.Errorf(codes.Unauthenticated, "%s: no secret is set, so only callers on the node's own machine are served: "+
			"call from there, or set --%s-secret at all nodes", g.name, g.name)
	}
	return g.checkDigest(g.presentedDigest(a))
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

// presentedDigest returns the digest of the secret that the client has sent in the gate's header or as a
// bearer token, or nil if the client has sent none.
func (g *secretGate) presentedDigest(a *arrival) []byte {
	secret := a.monitorSecret
	if g.header == reason.FleetSecretHeader {
		secret = a.fleetSecret
	}
	secret = cmp.Or(secret, a.bearerToken())
	if secret == "" {
		return nil
	}
	return digestOf(secret)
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
