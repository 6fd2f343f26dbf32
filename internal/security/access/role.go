// Package access identifies callers by their certificate or bearer token, and defines their roles.
// docs/operators/security.md describes the security model.
package access

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/internal/policyset"
)

// A Role determines which RPCs a caller may make. Package server/internal/methods has the mapping.
type Role string

// These are the roles. None is the role of a caller that has not proved any other.
const (
	None Role = ""
	// Reader may view policies, status and decisions, but may change nothing.
	Reader Role = "reader"
	// Client may check, debit, reserve and take permits.
	Client Role = "client"
	// Edge is the role of a process that runs an edge. It may lease credits.
	Edge Role = "edge"
	// Support may read and change the keys of policies, and may do nothing else.
	Support Role = "support"
	// Gateway may read, change and delete the policies that its identity lists, and may send
	// Envoy's requests under them.
	Gateway Role = "gateway"
	// Operator may change policies and membership, and may do everything that the roles above may.
	Operator Role = "operator"
	// Region is a node of a child cluster. Its identity has the name of that cluster.
	Region Role = "region"
	// Node is a node of this cluster. It may forward requests on behalf of its callers, and use the
	// services between nodes.
	Node Role = "node"
)

// Roles lists all roles but None, in the order in which they are shown to users.
var Roles = []Role{Reader, Client, Edge, Support, Gateway, Operator, Region, Node}

// IsApplication reports whether the role is that of a program whose requests are limited.
func (r Role) IsApplication() bool { return r == Client || r == Edge }

// IsOfNodes reports whether the role is that of a node, of this cluster or of a region.
func (r Role) IsOfNodes() bool { return r == Node || r == Region }

// CanBeConfined reports whether a caller with the role can be limited to some policies.
func (r Role) CanBeConfined() bool { return r == Client || r == Edge || r == Support || r == Gateway }

// CheckConfinement returns an error if a caller with the role must be limited to some policies, and
// policies is empty. For other roles an empty list allows all policies, but an omission must not
// let a gateway change every policy.
func (r Role) CheckConfinement(policies []string) error {
	if r == Gateway && len(policies) == 0 {
		return errors.New("the role gateway needs a list of the policies that it may change")
	}
	return nil
}

// ParseRole parses the name of a role that can be assigned to a user. That excludes Node and
// Region, which only the certificates and tokens of nodes can have.
func ParseRole(s string) (Role, error) {
	if r := Role(s); !r.IsOfNodes() && slices.Contains(Roles, r) {
		return r, nil
	}
	return None, fmt.Errorf("role %q: want reader, client, edge, support, gateway or operator", s)
}

// An Identity is a caller's name and permissions in a cluster.
type Identity struct {
	// Name is the name of the caller's certificate or token, or "" if it has none.
	Name string
	Role Role
	// Policies lists the policies that the caller may use. A name that ends in * matches every
	// policy with that prefix. An empty list allows all policies. The list applies to the roles
	// Client, Edge, Support and Gateway.
	Policies []string
	// IsOnlyForSDK is true if the caller has the role Edge only to use the Go SDK, and may not act as an edge process.
	IsOnlyForSDK bool
}

// CheckEdgeProcess returns an error unless the caller may act as an edge process. Such a process reads the definitions of its
// policies, and passes on calls of Envoy, which can name their own limits. A caller without a role is left to the node's other checks.
func (id *Identity) CheckEdgeProcess() error {
	switch {
	case id.IsOnlyForSDK:
		return fmt.Errorf("%s is the token of applications, and edges have a token of their own", id.Name)
	case id.Role != None && id.Role != Edge:
		return fmt.Errorf("this call needs the role edge, and %s has the role %s", id.Name, id.Role)
	}
	return nil
}

// unnamedPrefix is the prefix of the Name of a certificate in which nameOf finds no name. The
// certificate's serial number follows it.
const unnamedPrefix = "serial "

// Principal returns a string that identifies the caller and stays the same when its certificate is
// renewed or its token is replaced. The string is the identity's Name. Certificates without a name
// are told apart only by their role and policies.
func (id *Identity) Principal() string {
	if !strings.HasPrefix(id.Name, unnamedPrefix) {
		return id.Name
	}
	return fmt.Sprintf("%s%s %q", unnamedPrefix, id.Role, slices.Sorted(slices.Values(id.Policies)))
}

// MayUse reports whether an identity may use a policy.
func (id *Identity) MayUse(policy string) bool { return policyset.Set(id.Policies).Contains(policy) }
