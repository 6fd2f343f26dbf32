package rpc

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/access"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc/codes"
)

// Callers choose their own idempotency keys, ticket IDs and sequence IDs. Before such an identifier enters the log,
// it is hashed with a scope that stands for the caller, so that no caller can name what belongs to another one. The node that
// authenticates the caller computes the scope, and a parent cluster narrows the scope to the forwarding region.

// scopeLen is the length in bytes of a scope and of a scoped identifier.
const scopeLen = 16

// hashParts hashes a list of strings. Different lists have different hashes, even if their concatenations are equal.
func hashParts(parts ...string) [scopeLen]byte {
	b := make([]byte, 0, 256)
	for _, p := range parts {
		b = append(binary.AppendUvarint(b, uint64(len(p))), p...)
	}
	sum := sha256.Sum256(b)
	return [scopeLen]byte(sum[:scopeLen])
}

// callerScope returns the scope of a caller. It is nil for the node itself and for callers of a cluster without
// authentication, who all share one scope.
func callerScope(c *Caller) []byte {
	if c == nil || c.Via == "" {
		return nil
	}
	scope := hashParts("caller", c.Principal())
	return scope[:]
}

// regionScope returns the scope, in this cluster, of a caller that has the given scope in a region.
func regionScope(region string, inRegion []byte) []byte {
	scope := hashParts("region", region, string(inRegion))
	return scope[:]
}

// scopedTicket returns the ID under which the log keeps a caller's ticket. A malformed ID is
// returned unchanged, so that validation rejects it later.
func scopedTicket(scope, ticket []byte) []byte {
	if scope == nil || len(ticket) != len(fsm.TicketID{}) {
		return ticket
	}
	id := hashParts("ticket", string(scope), string(ticket))
	return id[:]
}

// scopedSequence returns the ID under which the log keeps a caller's sequence of batches. A malformed
// ID is returned unchanged, so that validation rejects it later.
func scopedSequence(scope, sequence []byte) []byte {
	if len(sequence) != len(fsm.SequenceID{}) {
		return sequence
	}
	id := hashParts("sequence", string(scope), string(sequence))
	return id[:]
}

// confine restricts a Release, a Heartbeat or a change to keys to the policies that caller may use. caller may be nil.
// These requests can affect policies that they do not name, so only the leader can check them, in confineSlots,
// confineCounts and prepareCancellation. A lenient node restricts nothing.
func (d *dispatcher) confine(c *call, caller *Caller) {
	if caller == nil || len(caller.Policies) == 0 || d.lenient {
		return
	}
	_, isRelease := c.req.(*throttlekitv1.ReleaseRequest)
	_, isHeartbeat := c.req.(*throttlekitv1.HeartbeatRequest)
	if isRelease || isHeartbeat || c.isKeyCall() {
		c.policies = caller.ToProto().Policies
	}
}

// confineSlots applies the policies of a confined call to its command. The Release of a slot under another policy is
// refused. Such slots are removed from a Heartbeat and reported as reclaimed; its other slots are renewed.
func (d *dispatcher) confineSlots(c *call, cmd fsm.Command) error {
	if len(c.policies) == 0 {
		return nil
	}
	if l, ok := d.node.Leader(); !ok || l.ID != d.node.ID() {
		return transport.ErrNotLeader // A follower's replica may not have the slot yet.
	}
	allowed := access.Identity{Policies: c.policies}
	var err error
	d.node.Replica().Query(func(m *fsm.Machine) {
		foreign := func(leaseID string) bool {
			name, held := m.SlotPolicy(leaseID)
			return held && !allowed.MayUse(name)
		}
		switch cmd := cmd.(type) {
		case *fsm.Heartbeat:
			cmd.LeaseIDs = slices.DeleteFunc(cmd.LeaseIDs, foreign)
		case *fsm.Release:
			if foreign(cmd.LeaseID) {
				text := fmt.Sprintf("lease_id: the slot belongs to a policy that the caller may not use; it may use %v", c.policies)
				err = wire.Error(codes.PermissionDenied, text, reason.Forbidden, nil)
			}
		}
	})
	return err
}
