// Package access says who a caller is, by its certificate or its token, and what
// that caller may do. docs/security.md has the model.
package access

import (
	"fmt"
	"slices"
	"strings"
)

// A Role is what a caller is for. server/rpc/permission.go says which calls it may make.
type Role string

// The roles. None is that of a caller who has not shown any.
const (
	None     Role = ""
	Reader   Role = "reader"   // sees policies, status and what is decided, and changes nothing
	Client   Role = "client"   // uses the public contract
	Edge     Role = "edge"     // draws credits for an edge of its own
	Operator Role = "operator" // changes policies and members, and may do all that the others before may
	Region   Role = "region"   // is a node of a cluster whose parent this one is; its name is that of its cluster
	Node     Role = "node"     // is a node of this cluster: speaks for its callers, and uses the doors between nodes
)

// Roles are all of them, in the order in which people are told.
var Roles = []Role{Reader, Client, Edge, Operator, Region, Node}

// ParseRole reads the name of a role that people may be given: all but Node and Region, which are
// for the certificates and tokens of nodes only.
func ParseRole(s string) (Role, error) {
	if r := Role(s); r != Node && r != Region && slices.Contains(Roles, r) {
		return r, nil
	}
	return None, fmt.Errorf("role %q: want reader, client, edge or operator", s)
}

// An Identity is who somebody is to a cluster.
type Identity struct {
	Name string // of the certificate or token; "" if it has none
	Role Role
	// Policies are those that it may use, by name; a name that ends in * stands for all
	// that begin so. Empty is all. They are for the roles Client and Edge.
	Policies []string
}

// unnamedPrefix begins the Name of a certificate that has only a role. Its serial number follows.
const unnamedPrefix = "serial "

// Principal returns a string that identifies the caller and stays the same when its certificate is renewed or its token
// is replaced. That is the name. Certificates without a name are told apart only by their role and policies.
func (id *Identity) Principal() string {
	if !strings.HasPrefix(id.Name, unnamedPrefix) {
		return id.Name
	}
	return fmt.Sprintf("%s%s %q", unnamedPrefix, id.Role, slices.Sorted(slices.Values(id.Policies)))
}

// MayUse reports whether an identity may use a policy.
func (id *Identity) MayUse(policy string) bool {
	if len(id.Policies) == 0 {
		return true
	}
	return slices.ContainsFunc(id.Policies, func(p string) bool {
		start, open := strings.CutSuffix(p, "*")
		return p == policy || open && strings.HasPrefix(policy, start)
	})
}
