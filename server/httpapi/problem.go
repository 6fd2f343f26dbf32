package httpapi

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/danielgtaylor/huma/v2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/decide"
)

const problemType = "application/problem+json"

// maxViolations bounds Problem.Errors.
const maxViolations = 20

// A Problem is the body of every error response (RFC 9457). Its type is always about:blank.
type Problem struct {
	Type   string      `json:"type" doc:"Always about:blank. Programs should act on status and reason."`
	Title  string      `json:"title" doc:"The name of the HTTP status."`
	Status int         `json:"status" doc:"The HTTP status."`
	Detail string      `json:"detail" doc:"What went wrong, for people. Its wording may change."`
	Reason string      `json:"reason" example:"UNKNOWN_POLICY" doc:"What went wrong, for programs. The gRPC API has the same reasons."`
	Errors []Violation `json:"errors,omitempty" doc:"The invalid parts of the request, at most 20."`

	headers http.Header
	// hiddenDetail is the detail that operators see if the response must not have it, and otherwise "".
	hiddenDetail string
}

// A Violation is one invalid part of a request.
type Violation struct {
	Location string `json:"location" example:"body.cost" doc:"Where in the request the invalid value is."`
	Message  string `json:"message" doc:"What is wrong with the value."`
}

// defaultReasons has the reason of each status for which it is not reason.Invalid.
var defaultReasons = map[int]string{
	http.StatusUnauthorized: reason.Forbidden, http.StatusForbidden: reason.Forbidden,
	http.StatusRequestEntityTooLarge: reason.TooLarge, http.StatusTooManyRequests: reason.Exhausted,
	http.StatusServiceUnavailable: reason.NotServing, http.StatusInternalServerError: reason.OutcomeUnknown,
}

func newProblem(code int, detail string) *Problem {
	return &Problem{
		Type: "about:blank", Title: http.StatusText(code), Status: code, Detail: detail,
		Reason: cmp.Or(defaultReasons[code], reason.Invalid), headers: http.Header{},
	}
}

// invalidf returns the problem with a request that is well formed, but has a wrong value.
func invalidf(format string, args ...any) *Problem {
	return newProblem(http.StatusUnprocessableEntity, fmt.Sprintf(format, args...))
}

// undecided returns the problem with a check that was charged nothing and is not decided, for the reason why. It is no
// denial, because another node may well allow the request.
func undecided(why strategy.Reason) *Problem {
	p := newProblem(http.StatusServiceUnavailable, "the cluster has not decided the request: try again, if possible at another node")
	p.Reason = why.String()
	p.headers.Set("Retry-After", strconv.Itoa(int(decide.UnavailableRetryDelay/time.Second)))
	return p
}

// Error implements error.
func (p *Problem) Error() string { return p.Detail }

// write implements output.
func (p *Problem) write(w http.ResponseWriter) {
	maps.Copy(w.Header(), p.headers)
	w.Header().Set("Content-Type", problemType)
	w.WriteHeader(p.Status)
	writeJSON(w, p)
}

// httpStatuses has the HTTP status of each gRPC code for which it is not 500. UNIMPLEMENTED means that the
// policy does not support the operation, which is the request's fault. A shed call gets 429 and not 503, on
// which clients retry at once or fail open.
var httpStatuses = map[codes.Code]int{
	codes.InvalidArgument: http.StatusUnprocessableEntity, codes.OutOfRange: http.StatusUnprocessableEntity,
	codes.Unimplemented: http.StatusUnprocessableEntity, codes.NotFound: http.StatusNotFound,
	codes.Unauthenticated: http.StatusUnauthorized, codes.PermissionDenied: http.StatusForbidden,
	codes.FailedPrecondition: http.StatusConflict, codes.Aborted: http.StatusConflict, codes.AlreadyExists: http.StatusConflict,
	codes.ResourceExhausted: http.StatusTooManyRequests, codes.DeadlineExceeded: http.StatusServiceUnavailable,
	codes.Unavailable: http.StatusServiceUnavailable, codes.Unknown: http.StatusServiceUnavailable,
	codes.Canceled: http.StatusServiceUnavailable,
}

// problemOf converts an error of op, which is a *Problem or a gRPC status error. In forward authentication it
// drops the status's message, which may name policies and nodes, because proxies show it to the end user.
func (op *operation) problemOf(err error) *Problem {
	if p, ok := errors.AsType[*Problem](err); ok {
		return p
	}
	s := status.Convert(err)
	p := newProblem(cmp.Or(httpStatuses[s.Code()], http.StatusInternalServerError), s.Message())
	switch s.Code() {
	case codes.Canceled, codes.Unknown, codes.DeadlineExceeded: // The command may still be committed.
		p.Reason = reason.OutcomeUnknown
	}
	p.Reason = cmp.Or(reason.Of(err), p.Reason)
	if s.Code() == codes.Unimplemented && strings.Contains(p.Detail, " does not support ") {
		p.Detail += ": use /v1/check for a policy without concurrency, /v1/permits/acquire for " +
			"a concurrency limit without a rate, and /v1/key to read the usage of a key"
	}
	if op.forwardAuth {
		p.hiddenDetail, p.Detail = p.Detail, "the rate limit could not be checked"
	}
	switch p.Status {
	case http.StatusUnauthorized:
		p.headers.Set("WWW-Authenticate", `Bearer realm="tkcoord"`)
	case http.StatusTooManyRequests, http.StatusServiceUnavailable:
		p.headers.Set("Retry-After", strconv.Itoa(1+int(reason.RetryDelay(err)/time.Second)))
	}
	return p
}

func violationOf(d *huma.ErrorDetail) Violation {
	return Violation{Location: fmt.Sprintf("%.200s", d.Location), Message: d.Message}
}

// problemWith returns the problem with a request that has at least one violation.
func problemWith(code int, violations ...Violation) *Problem {
	violations = violations[:min(len(violations), maxViolations)]
	p := newProblem(code, strings.Join(convertAll(violations, func(v Violation) string { return v.Location + ": " + v.Message }), "; "))
	p.Errors = violations
	return p
}
