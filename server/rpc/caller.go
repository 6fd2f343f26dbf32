package rpc

import (
	"context"
	"log/slog"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/access"
	"github.com/tkcoord/tkcoord/internal/bound"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

// A Caller identifies the person or program that makes a request. For a forwarded request it is the
// original client, not the forwarding node.
type Caller struct {
	// Identity holds the caller's name, role and policies. It is empty for an anonymous caller.
	access.Identity
	// Via is the authentication method: ByCertificate, ByToken, or "" for an anonymous caller.
	Via string
	// Address is the host:port of the client's connection, which may be a proxy's address.
	Address string
	// Node is the node that first received a forwarded request, and Wall is the time on that node's
	// wall clock when it forwarded the request, in Unix ms. Both are zero if the request was not
	// forwarded.
	Node string
	Wall int64
}

// These are the values of Caller.Via.
const (
	ByCertificate = "certificate"
	ByToken       = "token"
)

// LogValue implements slog.LogValuer.
func (c Caller) LogValue() slog.Value {
	return slog.GroupValue(slog.String("name", c.Name), slog.String("role", string(c.Role)), slog.String("via", c.Via),
		slog.String("address", c.Address))
}

// nodeOwner is the owner of what nodes hold on their own behalf, such as the sessions of their tiers.
const nodeOwner bound.Owner = "the cluster's nodes"

// Owner returns the owner to which the caller's use of bounded resources is charged. All anonymous
// callers are one owner. c is nil for the node itself.
func (c *Caller) Owner() bound.Owner {
	switch {
	case c == nil:
		return nodeOwner
	case c.Via == "":
		return ""
	case c.Role == access.Region:
		return fsm.RegionOwner(c.Name)
	}
	return bound.Named(c.Principal())
}

// ownerKey is the context key of the owner of a call that a region has forwarded.
type ownerKey struct{}

// ownerIn returns the owner to which the request of ctx is charged.
func ownerIn(ctx context.Context) bound.Owner {
	if owner, ok := ctx.Value(ownerKey{}).(bound.Owner); ok {
		return owner
	}
	return callerIn(ctx).Owner()
}

// callerKey is the context key of the *Caller.
type callerKey struct{}

// CallerOf returns the caller of the request that ctx belongs to. It returns the zero Caller for
// requests that the node makes on its own behalf.
func CallerOf(ctx context.Context) Caller {
	if c := callerIn(ctx); c != nil {
		return *c
	}
	return Caller{}
}

// callerIn is like CallerOf, but avoids the copy, and returns nil for the node's own requests. The
// result may be shared by all requests of a connection and must not be modified.
func callerIn(ctx context.Context) *Caller {
	c, _ := ctx.Value(callerKey{}).(*Caller)
	return c
}

// withCaller returns a context that carries c for CallerOf. A nil c stands for this node itself.
func withCaller(ctx context.Context, c *Caller) context.Context {
	return context.WithValue(ctx, callerKey{}, c)
}

// callerHeader is the request metadata key under which a forwarding node names the original caller.
// The header is trusted only if it comes from a node of this cluster.
const callerHeader = "tkcoord-caller-bin"

// withCallerHeader adds the caller in ctx to the outgoing metadata of a forwarded request. node is
// the ID of this node, and wall is its wall clock in Unix ms.
func withCallerHeader(ctx context.Context, node string, wall int64) context.Context {
	c := callerIn(ctx)
	if c == nil {
		return ctx // The request is this node's own.
	}
	w := c.ToProto()
	w.Node, w.WallMs = node, wall
	text, err := proto.Marshal(w)
	if err != nil {
		// NB: An empty header stands for an anonymous caller. Without a header, the request would
		// get this node's permissions.
		text = nil
	}
	return metadata.AppendToOutgoingContext(ctx, callerHeader, string(text))
}

// callerFromHeader returns the caller that the incoming callerHeader names, or nil if the request
// has no such header.
func callerFromHeader(ctx context.Context) *Caller {
	all := metadata.ValueFromIncomingContext(ctx, callerHeader)
	if len(all) == 0 {
		return nil
	}
	var w tkcoordv1.Caller
	if len(all) > 1 || proto.Unmarshal([]byte(all[0]), &w) != nil {
		return &Caller{} // An anonymous caller has no permissions.
	}
	return callerFromWire(&w)
}

// ToProto converts the caller to the message that nodes send to each other.
func (c *Caller) ToProto() *tkcoordv1.Caller {
	w := &tkcoordv1.Caller{Name: validUTF8(c.Name), Role: string(c.Role), Via: c.Via, Address: c.Address, Node: c.Node, WallMs: c.Wall}
	for _, p := range c.Policies {
		w.Policies = append(w.Policies, validUTF8(p))
	}
	return w
}

// validUTF8 replaces invalid UTF-8, which a certificate may contain but a protobuf string may not.
// The result cannot match a policy by accident, because no policy name contains the replacement
// character.
func validUTF8(s string) string { return strings.ToValidUTF8(s, "\uFFFD") }

func callerFromWire(w *tkcoordv1.Caller) *Caller {
	return &Caller{
		Identity: access.Identity{Name: w.GetName(), Role: access.Role(w.GetRole()), Policies: w.GetPolicies()},
		Via:      w.GetVia(), Address: w.GetAddress(), Node: w.GetNode(), Wall: w.GetWallMs(),
	}
}

// Size returns the approximate encoded size of the caller in bytes.
func (c *Caller) Size() int {
	n := len(c.Name) + len(c.Address)
	for _, p := range c.Policies {
		n += len(p) + 3
	}
	return n
}
