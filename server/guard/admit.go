package guard

import (
	"context"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/methods"
	"github.com/tkcoord/tkcoord/server/internal/rpclimit"
)

// A unaryMethod says how the calls of a unary method are admitted.
type unaryMethod struct {
	name     string
	limit    rpclimit.Limit
	priority admission.Priority
	// isGated is false for the service Node, which belongs to Raft and never waits, and for the calls of strangers.
	isGated bool
}

func newUnaryMethod(name string) unaryMethod {
	return unaryMethod{
		name: name, limit: decodeLimit(name, false), priority: methods.Priority(name),
		isGated: !strings.HasPrefix(name, "/"+tkcoordv1.Node_ServiceDesc.ServiceName+"/"),
	}
}

// admitUnary serves a call that authorize has accepted, with the context and the value of confined that authorize has returned.
// receive reads the encoded request; see rpclimit.Receive. serve must call decode before it does anything else. decode waits for
// admission, decodes the request, and checks the policies that the request names.
func (g *Guard) admitUnary(
	ctx context.Context, m *unaryMethod, confined bool, receive func(any) error,
	serve func(_ context.Context, decode func(any) error) error,
) error {
	var admitter rpclimit.Admitter
	if m.isGated {
		call := g.gate.NewCall(ctx, incoming.FromContext(ctx).Caller.GateName(), m.priority)
		defer call.Finish()
		if err := call.AwaitRequest(); err != nil {
			return err
		}
		ctx, admitter = call, call
	}
	return serve(ctx, func(req any) error {
		if err := rpclimit.ReceiveAdmitted(receive, req, m.limit, admitter); err != nil {
			return err
		}
		if !confined || methods.IsCharge(m.name) { // The handler of a charge converts the request, and then calls AuthorizeCharge.
			return nil
		}
		return g.checkPolicies(incoming.FromContext(ctx).Caller, m.name, methods.PoliciesOf(req)...)
	})
}

// These constants limit the memory that a decoded request with policies may take, in bytes. Applications may not send such
// a request. It may take policyExpansion times its encoded size, within the two bounds.
const (
	minDecodedPolicies, maxDecodedPolicies = 32 << 20, 256 << 20
	policyExpansion                        = 16
)

// decodeLimit returns the limit for the requests of a method. serverStream is true if the method
// answers one request with a stream.
func decodeLimit(method string, serverStream bool) rpclimit.Limit {
	switch {
	case strings.HasPrefix(method, "/grpc."): // Health and reflection take only names.
		return rpclimit.Small
	case serverStream: // A stream keeps its request in memory for as long as it is open.
		return rpclimit.Small
	case wire.CarriesPolicies(method):
		return func(encoded int) int {
			return min(max(minDecodedPolicies, policyExpansion*encoded), maxDecodedPolicies)
		}
	}
	return rpclimit.Fixed(wire.MaxDecoded)
}
