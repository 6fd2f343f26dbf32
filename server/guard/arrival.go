package guard

import (
	"context"
	"net"
	"regexp"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// An arrival is what a client has presented for one call: its connection, and those of its headers that the node
// reads. Each protocol fills in what it has.
type arrival struct {
	// conn is the zero value for a call without a connection.
	conn connInfo
	// address is that of the client, or nil.
	address net.Addr
	// authorization is the first header Authorization, or "".
	authorization   string
	idempotencyKeys []string
	// refusal is the result of Guard.authenticate for the call.
	refusal error

	// Only gRPC has the headers below. The two secrets are the first values of their headers, or "".
	fleetSecret, monitorSecret string
	// originalCaller has the values of incoming.CallerHeader.
	originalCaller                            []string
	isForwarded, wantsIndex, isForApplication bool
}

// grpcArrival returns the arrival of the gRPC call in ctx.
func grpcArrival(ctx context.Context) *arrival {
	values := func(header string) []string { return metadata.ValueFromIncomingContext(ctx, header) }
	first := func(header string) string {
		if all := values(header); len(all) > 0 {
			return all[0]
		}
		return ""
	}
	a := &arrival{
		authorization: first("authorization"), idempotencyKeys: values(reason.IdempotencyHeader),
		fleetSecret: first(reason.FleetSecretHeader), monitorSecret: first(reason.MonitorSecretHeader),
		originalCaller: values(incoming.CallerHeader), isForwarded: len(values(incoming.ForwardedByHeader)) > 0,
		wantsIndex: values(reason.IndexHeader) != nil, isForApplication: values(reason.ApplicationHeader) != nil,
	}
	a.conn, a.address = grpcConn(ctx)
	a.refusal = refusalOf(ctx)
	return a
}

// grpcConn returns the fields conn and address of the arrival of the gRPC call in ctx.
func grpcConn(ctx context.Context) (info connInfo, address net.Addr) {
	if p, _ := peer.FromContext(ctx); p != nil {
		info, _ = p.AuthInfo.(connInfo)
		address = p.Addr
	}
	return info, address
}

// bearer matches an authorization header that has a bearer token, and captures the token.
var bearer = regexp.MustCompile(`(?i)^bearer\s+(.+)$`)

// bearerToken returns the token in the header Authorization, or "".
func (a *arrival) bearerToken() string {
	if m := bearer.FindStringSubmatch(a.authorization); m != nil {
		return m[1]
	}
	return ""
}
