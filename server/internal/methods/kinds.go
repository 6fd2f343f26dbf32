package methods

import (
	"slices"
	"strings"
	"sync"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/admission"
)

// IsCharge reports whether a method charges, tests or undoes a cost, so that its front end converts the request to a decide.Request.
func IsCharge(method string) bool {
	switch method {
	case throttlekitv1.RateLimiter_Check_FullMethodName, throttlekitv1.RateLimiter_CheckMany_FullMethodName,
		throttlekitv1.RateLimiter_Peek_FullMethodName, throttlekitv1.RateLimiter_Debit_FullMethodName,
		tkcoordv1.Charges_Charge_FullMethodName, tkcoordv1.Charges_Undo_FullMethodName, envoyv1.ShouldRateLimit:
		return true
	}
	return false
}

// IsKeys reports whether a method belongs to the service Keys.
func IsKeys(method string) bool { return strings.HasPrefix(method, "/tkcoord.v1.Keys/") }

// Priority returns the priority of a method. Methods that a client calls once for each of its own
// requests have normal priority, and so do the methods for keys, which applications and bulk imports
// call. All others keep something alive, give something back, or come from operators and monitoring.
func Priority(method string) admission.Priority {
	switch method {
	case throttlekitv1.RateLimiter_Forecast_FullMethodName, throttlekitv1.RateLimiter_Admit_FullMethodName,
		tkcoordv1.Edge_Decide_FullMethodName:
		return admission.Normal
	}
	if IsCharge(method) || IsKeys(method) {
		return admission.Normal
	}
	return admission.High
}

// OfRequest returns the unary method that takes a request of the type of req, or "" if there is none.
func OfRequest(req proto.Message) string {
	return byRequest()[req.ProtoReflect().Descriptor().FullName()]
}

// byRequest maps the name of each request to its unary method. No two such methods share a request.
var byRequest = sync.OnceValue(func() map[protoreflect.FullName]string {
	all := make(map[protoreflect.FullName]string)
	for method := range permissions {
		name := protoreflect.FullName(strings.ReplaceAll(method[1:], "/", "."))
		found, _ := protoregistry.GlobalFiles.FindDescriptorByName(name) // Envoy's service has no descriptor.
		if m, ok := found.(protoreflect.MethodDescriptor); ok && isUnary(m) {
			all[m.Input().FullName()] = method
		}
	}
	return all
})

func isUnary(m protoreflect.MethodDescriptor) bool {
	return !m.IsStreamingClient() && !m.IsStreamingServer()
}

// PoliciesOf returns the policies that a request names. The request is a *fsm.Charge or a protobuf message. The result is
// empty for a request that has no field for a policy, such as one that names slots, a ticket or a reservation.
func PoliciesOf(request any) []string {
	switch request := request.(type) {
	case *fsm.Charge:
		names := make([]string, len(request.Parts))
		for i := range names {
			names[i] = request.Parts[i].Policy
		}
		return names
	case *tkcoordv1.SetKeysRequest:
		return request.Policies()
	case *tkcoordv1.GetPoliciesRequest:
		return request.Names
	case policyChange:
		return appendAffectedNames(slices.Clone(request.GetDelete()), request.GetPut()...)
	case interface{ GetPolicy() string }:
		return []string{request.GetPolicy()}
	}
	return nil
}

// A policyChange is a request of ApplyPolicies or PreviewPolicies.
type policyChange interface {
	GetPut() []*tkcoordv1.Policy
	GetDelete() []string
}

// appendAffectedNames appends the names of policies, of all counts that requests under them can charge,
// and of the sources of their plans. A caller could otherwise reach another policy's counts or records
// through a policy of its own. Windows and fallbacks are valid only without such references.
func appendAffectedNames(names []string, policies ...*tkcoordv1.Policy) []string {
	for _, p := range policies {
		references := []string{p.GetCounter(), p.GetThen(), p.GetPlansFrom()}
		for _, r := range p.GetRules() {
			references = append(references, r.GetPolicy())
		}
		names = append(append(names, p.GetName()), slices.DeleteFunc(references, func(name string) bool { return name == "" })...)
	}
	return names
}
