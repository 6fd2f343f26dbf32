package rpc

import (
	"context"
	"log/slog"
	"strings"

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

// A Caller is who makes a call: the person or program, also where another node has passed
// the call on.
type Caller struct {
	access.Identity        // Name, Role and Policies; empty if nothing says who it is
	Via             string // ByCertificate, ByToken, or "" if nothing says who it is
	Address         string // HOST:PORT of the connection; that of a proxy, if there is one between
	// Node is the node that took the call, and Wall what its wall clock showed, in Unix ms,
	// if another node has passed the call on; else "" and 0.
	Node string
	Wall int64
}

// How a caller has shown who it is.
const (
	ByCertificate = "certificate"
	ByToken       = "token"
)

// LogValue implements slog.LogValuer.
func (c Caller) LogValue() slog.Value {
	return slog.GroupValue(slog.String("name", c.Name), slog.String("role", string(c.Role)), slog.String("via", c.Via),
		slog.String("address", c.Address))
}

type callerKey struct{}

// CallerOf returns who makes the call that a handler answers. It is empty for calls that the
// node makes to itself.
func CallerOf(ctx context.Context) Caller {
	if c := callerIn(ctx); c != nil {
		return *c
	}
	return Caller{}
}

// callerIn is CallerOf without a copy. It returns nil for calls that the node makes to itself.
// The caller may be that of a whole connection, and must not be changed.
func callerIn(ctx context.Context) *Caller {
	c, _ := ctx.Value(callerKey{}).(*Caller)
	return c
}

// withCaller returns a context for CallerOf. nil is the node itself.
func withCaller(ctx context.Context, c *Caller) context.Context {
	return context.WithValue(ctx, callerKey{}, c)
}

// callerHeader is in the request metadata of a call that a node passes on: who makes it.
// Only nodes of this cluster are believed.
const callerHeader = "tkcoord-caller-bin"

// withCallerHeader adds the caller to a call that a node passes on, whose wall clock shows wall.
func withCallerHeader(ctx context.Context, node string, wall int64) context.Context {
	c := callerIn(ctx)
	if c == nil {
		return ctx // this node itself calls
	}
	w := c.toWire()
	w.Node, w.WallMs = node, wall
	text, err := proto.Marshal(w)
	if err != nil {
		text = nil // NB: that is somebody unknown. Without the header it would be this node, which may do more.
	}
	return metadata.AppendToOutgoingContext(ctx, callerHeader, string(text))
}

// callerFromHeader returns for whom another node passes a call on, nil if it says nothing.
func callerFromHeader(ctx context.Context) *Caller {
	all := metadata.ValueFromIncomingContext(ctx, callerHeader)
	if len(all) == 0 {
		return nil
	}
	var w tkcoordv1.Caller
	if len(all) > 1 || proto.Unmarshal([]byte(all[0]), &w) != nil {
		return &Caller{} // somebody, who may do nothing
	}
	return callerFromWire(&w)
}

// toWire returns what nodes tell each other of a caller.
func (c *Caller) toWire() *tkcoordv1.Caller {
	w := &tkcoordv1.Caller{Name: validUTF8(c.Name), Role: string(c.Role), Via: c.Via, Address: c.Address, Node: c.Node, WallMs: c.Wall}
	for _, p := range c.Policies {
		w.Policies = append(w.Policies, validUTF8(p))
	}
	return w
}

// validUTF8 returns a text out of a certificate as one that a message may have. No policy has
// a name with the replacement character.
func validUTF8(s string) string { return strings.ToValidUTF8(s, "\uFFFD") }

func callerFromWire(w *tkcoordv1.Caller) *Caller {
	return &Caller{
		Identity: access.Identity{Name: w.GetName(), Role: access.Role(w.GetRole()), Policies: w.GetPolicies()},
		Via:      w.GetVia(), Address: w.GetAddress(), Node: w.GetNode(), Wall: w.GetWallMs(),
	}
}

// size returns about how many bytes a caller takes in a message.
func (c *Caller) size() int {
	if c == nil {
		return 0
	}
	n := len(c.Name) + len(c.Address)
	for _, p := range c.Policies {
		n += len(p) + 3
	}
	return n
}
