package incoming

import (
	"fmt"
	"log/slog"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/security/access"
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

// nodeOwner is the owner of what nodes hold on their own behalf, such as the sessions in which they lease credits.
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

// GateName returns the name under which c takes turns in the gate. c is nil for a node's own calls.
// Callers without authentication are told apart by their connection's address, as members of one owner.
func (c *Caller) GateName() string {
	if c != nil && c.Via == "" {
		return string(c.Owner().Member(c.Address))
	}
	return string(c.Owner())
}

// ToProto converts the caller to the message that nodes send to each other.
func (c *Caller) ToProto() *tkcoordv1.Caller {
	w := &tkcoordv1.Caller{Name: wire.ValidUTF8(c.Name), Role: string(c.Role), Via: c.Via, Address: c.Address, Node: c.Node, WallMs: c.Wall}
	for _, p := range c.Policies {
		w.Policies = append(w.Policies, wire.ValidUTF8(p))
	}
	return w
}

// CallerFromProto is the reverse of Caller.ToProto.
func CallerFromProto(w *tkcoordv1.Caller) *Caller {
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

// DescribeForbiddenPolicy explains that c may not use a policy.
func (c *Caller) DescribeForbiddenPolicy(policy string) string {
	return fmt.Sprintf("%s may not use the policy %s, only %s", c.Name, wire.Quote(policy), strings.Join(c.Policies, ", "))
}
