package rpc

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/transport"
)

// A relayedGroup holds the calls of one caller in a relayed batch.
type relayedGroup struct {
	request admission.Request
	ticket  *admission.Ticket
	members []relayedCall
}

// A relayedCall is a call of a relayed batch that has not been decoded yet.
type relayedCall struct {
	wire *tkcoordv1.Call
	// caller is nil for the relaying node's own calls.
	caller *Caller
	// call receives the decoded call and its result.
	call *call
}

// groupByCaller divides the calls of a batch among their callers. all has an element for each call.
// A call that violates the batch's bounds gets its error there, and belongs to no group.
func groupByCaller(req *tkcoordv1.RunRequest, all []call) (groups []*relayedGroup) {
	priority := admission.Normal
	if req.HighPriority {
		priority = admission.High
	}
	// Index 0 stays nil and stands for the relaying node itself.
	callers := make([]*Caller, 1+len(req.Callers))
	for i, w := range req.Callers {
		callers[1+i] = callerFromWire(w)
	}
	byName := make(map[string]*relayedGroup)
	bytes := 0
	for i, w := range req.Calls {
		callerIndex := 0
		if i < len(req.CallerIndexes) {
			callerIndex = int(req.CallerIndexes[i])
		}
		all[i].err = checkBatchBounds(req, i, bytes, callerIndex)
		if all[i].err != nil {
			continue
		}
		name := cmp.Or(w.GetGateName(), callers[callerIndex].gateName())
		g := byName[name]
		if g == nil {
			g = &relayedGroup{request: admission.Request{Caller: name, Priority: priority, Weight: admission.CallWeight, Relayed: true}}
			byName[name], groups = g, append(groups, g)
		}
		g.members = append(g.members, relayedCall{wire: w, caller: callers[callerIndex], call: &all[i]})
		// The relaying node has done most of the work that does not depend on the keys.
		g.request.Weight += admission.Weigh(w.GetRequest()) - admission.CallWeight
		g.request.Bytes += len(w.GetRequest())
		bytes += len(w.GetRequest())
	}
	return groups
}

// checkBatchBounds returns an error unless relayStream could have sent call i of req, after calls
// whose requests have the given number of bytes. Each call has its own limit on its decoded size,
// and this bounds their sum.
func checkBatchBounds(req *tkcoordv1.RunRequest, i, bytes, callerIndex int) error {
	switch {
	case i >= maxBatchCalls:
		return &fsm.FieldError{
			Field: "calls",
			Value: fmt.Sprintf("%d of them", len(req.Calls)),
			Want:  fmt.Sprintf("at most %d", maxBatchCalls),
		}
	case bytes >= maxBatchBytes:
		return fmt.Errorf("calls: a batch ends after %d bytes of requests: %w", maxBatchBytes, transport.ErrTooLarge)
	case callerIndex < 0 || callerIndex > len(req.Callers):
		return &fsm.FieldError{Field: "caller_indexes", Value: fmt.Sprint(callerIndex), Want: fmt.Sprintf("at most %d", len(req.Callers))}
	}
	return nil
}

// refuse fails all calls of the group with an error of the gate.
func (g *relayedGroup) refuse(err error) {
	if errors.Is(err, admission.ErrOverloaded) {
		err = admission.Status(err)
	} else {
		err = fmt.Errorf("%w: %w", transport.ErrNotProposed, err)
	}
	for _, m := range g.members {
		m.call.err = err
	}
}
