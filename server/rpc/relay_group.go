package rpc

import (
	"cmp"
	"fmt"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/transport"
)

// A relayedGroup holds the calls of a relayed batch that pass the gate under one name.
type relayedGroup struct {
	request admission.Request
	ticket  *admission.Ticket
	// indexes has the index of each call in the batch, and callers has its caller, which is nil for the relaying node's own calls.
	indexes []int
	callers []*incoming.Caller
}

// groupByCaller divides the calls of a batch among their callers. It calls fail for each call that violates the
// batch's bounds. Such a call belongs to no group.
func groupByCaller(req *tkcoordv1.ForwardRequest, fail func(index int, err error)) (groups []*relayedGroup) {
	priority := admission.Normal
	if req.HighPriority {
		priority = admission.High
	}
	// Index 0 stays nil and stands for the relaying node itself.
	callers := make([]*incoming.Caller, 1+len(req.Callers))
	for i, w := range req.Callers {
		callers[1+i] = incoming.CallerFromProto(w)
	}
	byName := make(map[string]*relayedGroup)
	bytes := 0
	for i, w := range req.Calls {
		if err := checkBatchBounds(req, w, bytes); err != nil {
			fail(i, err)
			continue
		}
		caller, encoded := callers[w.Caller], w.Call.GetRequest()
		name := cmp.Or(w.Call.GetGateName(), caller.GateName())
		g := byName[name]
		if g == nil {
			g = &relayedGroup{request: admission.Request{Caller: name, Priority: priority, Weight: admission.CallWeight, Relayed: true}}
			byName[name], groups = g, append(groups, g)
		}
		g.indexes, g.callers = append(g.indexes, i), append(g.callers, caller)
		// The relaying node has done most of the work that does not depend on the keys.
		g.request.Weight += admission.Weigh(encoded) - admission.CallWeight
		g.request.Bytes += len(encoded)
		bytes += len(encoded)
	}
	return groups
}

// checkBatchBounds returns an error unless a follower could have sent the call w of req, after calls
// whose requests have the given number of bytes. Each call has its own limit on its decoded size,
// and this bounds their sum.
func checkBatchBounds(req *tkcoordv1.ForwardRequest, w *tkcoordv1.ForwardedCall, bytes int) error {
	switch {
	case bytes >= route.MaxBatchBytes:
		return fmt.Errorf("calls: a batch ends after %d bytes of requests: %w", route.MaxBatchBytes, transport.ErrTooLarge)
	case uint64(w.Caller) > uint64(len(req.Callers)):
		return &fsm.FieldError{Field: "caller", Value: fmt.Sprint(w.Caller), Want: fmt.Sprintf("at most %d", len(req.Callers))}
	}
	return nil
}
