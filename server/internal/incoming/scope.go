package incoming

import (
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"strings"

	"github.com/tkcoord/tkcoord/fsm"
)

// Callers choose their own idempotency keys, ticket IDs and sequence IDs. Before such an identifier enters the log,
// it is hashed with a scope that stands for the caller, so that no caller can name what belongs to another one. The node that
// authenticates the caller computes the scope, and a parent cluster narrows the scope to the forwarding region.

// scopeLen is the length in bytes of a scope and of a scoped identifier.
const scopeLen = 16

// Hash hashes a list of strings. Different lists have different hashes, even if their concatenations are equal.
func Hash(parts ...string) [scopeLen]byte {
	b := make([]byte, 0, 256)
	for _, p := range parts {
		b = append(binary.AppendUvarint(b, uint64(len(p))), p...)
	}
	sum := sha256.Sum256(b)
	return [scopeLen]byte(sum[:scopeLen])
}

// CallerScope returns the scope of a caller. It is nil for the node itself and for callers of a cluster without
// authentication, who all share one scope.
func CallerScope(c *Caller) []byte {
	if c == nil || c.Via == "" {
		return nil
	}
	scope := Hash("caller", c.Principal())
	return scope[:]
}

// RegionScope returns the scope, in this cluster, of a caller that has the given scope in a region.
func RegionScope(region string, inRegion []byte) []byte {
	scope := Hash("region", region, string(inRegion))
	return scope[:]
}

// ScopeTicket returns the ID under which the log keeps a caller's ticket. A malformed ID is
// returned unchanged, so that validation rejects it later.
func ScopeTicket(scope, ticket []byte) []byte {
	if scope == nil || len(ticket) != len(fsm.TicketID{}) {
		return ticket
	}
	id := Hash("ticket", string(scope), string(ticket))
	return id[:]
}

// ScopeSequence returns the ID under which the log keeps a caller's sequence of batches. A malformed
// ID is returned unchanged, so that validation rejects it later.
func ScopeSequence(scope, sequence []byte) []byte {
	if len(sequence) != len(fsm.SequenceID{}) {
		return sequence
	}
	id := Hash("sequence", string(scope), string(sequence))
	return id[:]
}

// EdgeID returns the ID under which the cluster knows a caller's edge. It prefixes id with the
// caller's name, so that one caller cannot impersonate the edges of another. A result that would be
// too long is replaced by its hash. IDs are unchanged for the node's own edges and for
// unauthenticated callers.
func EdgeID(c *Caller, id string) string {
	if c.Via == "" || id == "" || len(id) > fsm.MaxEdgeIDLen {
		return id // NB: An empty or overlong ID stays unchanged so that the state machine rejects it.
	}
	full := strings.NewReplacer("%", "%25", "/", "%2F").Replace(c.Name) + "/" + id
	if len(full) > fsm.MaxEdgeIDLen {
		sum := sha256.Sum256([]byte(full))
		full = hex.EncodeToString(sum[:]) + "/"
	}
	return full
}
