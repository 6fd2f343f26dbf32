package guard

import (
	"context"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/methods"
)

// An invalid request reaches no policy, so it appears in no count of traffic, and its caller may swallow the error. The front ends
// therefore report their errors here, and the guard records those that only a change of the caller or of the policies can correct.

// maxQuotedError is the length in characters to which the message of an error is cut, so that its remedy fits into maxRefusalText.
const maxQuotedError = 400

// remedies maps the reason of each such error to the advice for operators.
var remedies = map[string]string{
	reason.UnknownPolicy:        "correct the name in the caller, or add it to the policies",
	reason.UnknownPlan:          "correct the name in the caller, or add the plan to the policy",
	reason.Invalid:              "correct the caller's request",
	reason.TooLarge:             "let the caller send smaller requests",
	reason.Unsupported:          "let the caller use an operation that this policy supports",
	reason.IdempotencyKeyReused: "let the caller choose a new idempotency key for each request",
	reason.ReferenceReused:      "let the caller choose a new reference for each payment or refund",
	reason.RefundNotAllowed:     "allow refunds in the policy, or let the caller make none",
}

// isApplicationCall reports whether a call of c comes from an application, and not from an operator, from monitoring or from a node.
// A billing service has the role support.
func isApplicationCall(c *incoming.Caller, method string) bool {
	isCheckOrPermit := methods.Allows(method, access.Client) && !methods.IsPublic(method) && !methods.IsKeys(method)
	managesKeys := methods.IsKeys(method) && c.Role != access.Operator && c.Role != access.None
	return isCheckOrPermit || managesKeys
}

// NoteError records the status error of a call of a gRPC method if it shows a mistake of an application. err may be nil. ctx must
// carry the call's caller.
func (g *Guard) NoteError(ctx context.Context, method string, err error) {
	if err == nil {
		return
	}
	call := incoming.FromContext(ctx)
	if call.Caller == nil || call.IsForwarded { // The node that has forwarded a call records its error.
		return
	}
	if isApplicationCall(call.Caller, method) {
		g.noteMistake(call.Caller, mistakeOf(method, err))
	}
}

// NoteEnvoyMistake is like NoteError for a call of the rate limit service, whose ctx does not carry its caller. wasAllowed is true if
// the call has not failed with err, because its request was allowed instead.
func (g *Guard) NoteEnvoyMistake(ctx context.Context, err error, wasAllowed bool) {
	c, _, _ := g.identify(grpcArrival(ctx))
	m := mistakeOf(envoyv1.ShouldRateLimit, err)
	m.wasServed = wasAllowed
	g.noteMistake(c, m)
}

// mistakeOf describes the status error of a call of method.
func mistakeOf(method string, err error) mistake {
	m := mistake{method: method, cause: reason.Of(err), text: status.Convert(err).Message()}
	if m.cause == "" && status.Code(err) == codes.InvalidArgument {
		m.cause = reason.Invalid
	}
	return m
}

// An HTTPError describes an error response of the HTTP API.
type HTTPError struct {
	// Operation names the request for people, as in "POST /v1/check". Method is the gRPC method for which its caller is authorized.
	Operation, Method string
	// Authorization is the header that has the caller's token, or "".
	Authorization string
	// Reason is one of package reason, and Detail is the message.
	Reason, Detail string
}

// NoteHTTPError is like NoteError for a request on conn. The request may have failed before its caller was authorized. It is then
// ignored unless the caller has a role or needs none, because anyone may be able to reach the listener.
func (g *Guard) NoteHTTPError(conn *HTTPConn, e HTTPError) {
	if _, isMistake := remedies[e.Reason]; !isMistake {
		return
	}
	c, _, _ := g.identify(&arrival{conn: conn.info, address: conn.RemoteAddr(), authorization: e.Authorization})
	if isKnown := c.Role != access.None || g.ServesAnonymous(); isKnown && isApplicationCall(c, e.Method) {
		g.noteMistake(c, mistake{method: e.Operation, cause: e.Reason, text: e.Detail})
	}
}

// noteMistake records m together with its remedy, if its cause has one.
func (g *Guard) noteMistake(c *incoming.Caller, m mistake) {
	if remedy, ok := remedies[m.cause]; ok {
		m.text, m.isOfApplication = fmt.Sprintf("%.*s; %s", maxQuotedError, m.text, remedy), true
		g.refusals.record(c, m)
	}
}
