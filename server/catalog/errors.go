package catalog

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
)

// PolicyError returns the status error that the ThrottleKit contract specifies for a policy that does not exist, or
// does not support the operation needs. action names that operation in the words of the caller's API.
func (p *Snapshot) PolicyError(name string, needs policy.Operation, action string) error {
	e := p.ByName[name]
	switch {
	case needs == policy.FleetLease:
		return wire.Error(codes.NotFound, "fleet: no leasable policy "+wire.Quote(name)+"; leasable policies: "+p.fleetNames(),
			reason.UnknownPolicy, nil)
	case needs == policy.Acquire && e == nil:
		return wire.Error(codes.NotFound, "unknown policy "+wire.Quote(name)+"; policies with permits: "+p.permitNames(),
			reason.UnknownPolicy, nil)
	case needs == policy.Acquire:
		return wire.Error(codes.Unimplemented, "policy "+wire.Quote(name)+" has no permits; policies with permits: "+p.permitNames(),
			reason.Unsupported, nil)
	case e == nil:
		return wire.Error(codes.NotFound, "unknown policy "+wire.Quote(name)+"; configured policies: "+p.checkNames(),
			reason.UnknownPolicy, nil)
	default:
		return wire.Error(codes.Unimplemented, "policy "+wire.Quote(name)+" does not support "+action,
			reason.Unsupported, nil)
	}
}

// maxListedBytes bounds the list of policy names in an error message, because gRPC clients reject a
// status message that is longer than a few KiB.
const maxListedBytes = 2048

// listNames formats, for an error message, the names of the policies that support one of the
// operations. The names are sorted by operation and then by name.
func (p *Snapshot) listNames(operations ...policy.Operation) string {
	var b strings.Builder
	more := 0
	for i, op := range operations {
		for _, e := range p.All {
			switch {
			case !e.Serves(op) || slices.ContainsFunc(operations[:i], e.Serves):
			case more > 0 || b.Len()+len(e.Name) > maxListedBytes:
				more++
			case b.Len() > 0:
				b.WriteString(", " + wire.Quote(e.Name))
			default:
				b.WriteString(wire.Quote(e.Name))
			}
		}
	}
	switch {
	case more > 0:
		return fmt.Sprintf("%s and %d more", b.String(), more)
	case b.Len() == 0:
		return "(none)"
	}
	return b.String()
}
