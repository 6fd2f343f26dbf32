package httpapi

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"mime"
	"net/http"
	"net/url"
	"os"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"

	"github.com/tkcoord/tkcoord/server/guard"
)

const (
	// unchargedBody is the size in bytes up to which a body takes no more memory than its connection.
	unchargedBody = 4 << 10
	// memoryPerByte estimates the bytes of memory that one byte of a body takes until the response is sent.
	memoryPerByte = 8
)

// guard is the middleware of all operations. Nothing is read or decoded for a caller that may not use the
// operation.
func (s *Server) guard(ctx huma.Context, next func(huma.Context)) {
	r, w := humago.Unwrap(ctx)
	op := ctx.Operation().Metadata[operationKey].(*operation)
	reportState := func() {
		if !op.forwardAuth {
			w.Header().Set(stateHeader, s.cfg.Services.NodeState())
		}
	}
	reportState()
	headers, p := s.screen(r, op, ctx.Operation().Parameters)
	if p != nil {
		p.write(w)
		return
	}
	req, err := s.cfg.Guard.BeginHTTP(r.Context(), r.Context().Value(connKey{}).(*guard.HTTPConn), headers, op.rpc)
	if err != nil {
		op.problemOf(err).write(w)
		return
	}
	defer req.End()
	g := &guarded{HTTPRequest: req, services: s.cfg.Services, responseHeader: w.Header(), reportState: reportState}
	if r.Method == http.MethodPost {
		if p := g.readBody(w, r, op); p != nil {
			p.write(w)
			return
		}
	}
	next(huma.WithValue(huma.WithContext(ctx, req.Context()), guardedKey{}, g))
}

// screen checks what can be checked without knowing the caller, and returns the headers that may reach the
// gRPC handler.
func (s *Server) screen(r *http.Request, op *operation, params []*huma.Param) (guard.HTTPHeaders, *Problem) {
	if p := s.checkHost(r); p != nil {
		return guard.HTTPHeaders{}, p
	}
	if op.forwardAuth {
		return screenForwardAuth(r)
	}
	if p := checkOrigin(r); p != nil {
		return guard.HTTPHeaders{}, p
	}
	return guard.HTTPHeaders{
		Authorization: r.Header.Get("Authorization"), IdempotencyKeys: r.Header.Values("Idempotency-Key"),
		Traceparent: r.Header.Get("Traceparent"),
	}, checkQuery(r.URL.RawQuery, params)
}

// repeatableParameter is the only query parameter that takes a list of values.
const repeatableParameter = "forget_usage"

// checkQuery refuses a query of which huma would ignore a part.
func checkQuery(query string, params []*huma.Param) *Problem {
	if query == "" {
		return nil
	}
	values, err := url.ParseQuery(query)
	if err != nil {
		return newProblem(http.StatusBadRequest, "the query is malformed, so percent-encode its values: "+err.Error())
	}
	for name, all := range values {
		if len(all) > 1 && name != repeatableParameter {
			return newProblem(http.StatusBadRequest, fmt.Sprintf("the query has the parameter %.64q more than once", name))
		}
	}
	for _, p := range params { // huma takes an empty parameter for an absent one, so ?dry_run would apply a change.
		isFreeText := p.Schema.Type == huma.TypeString && p.Schema.Enum == nil || p.Name == repeatableParameter
		if !isFreeText && values.Has(p.Name) && values.Get(p.Name) == "" {
			return newProblem(http.StatusBadRequest, fmt.Sprintf("the query parameter %q needs a value", p.Name))
		}
	}
	return nil
}

// readBody reads the body of r into g.body.
func (g *guarded) readBody(w http.ResponseWriter, r *http.Request, op *operation) *Problem {
	if p := checkMediaType(r, op); p != nil {
		return p
	}
	limit := int64(maxBody)
	if op.largeBody {
		limit = maxLargeBody
	}
	tooLarge := func() *Problem {
		return newProblem(http.StatusRequestEntityTooLarge, fmt.Sprintf("the body must have at most %d bytes", limit))
	}
	if r.ContentLength > limit {
		return tooLarge()
	}
	charged := &chargedReader{body: http.MaxBytesReader(w, r.Body, limit), req: g.HTTPRequest, credit: unchargedBody}
	body, err := io.ReadAll(charged)
	_, exceeded := errors.AsType[*http.MaxBytesError](err)
	switch {
	case charged.refusal != nil:
		return op.problemOf(charged.refusal)
	case exceeded:
		return tooLarge()
	case errors.Is(err, os.ErrDeadlineExceeded):
		return newProblem(http.StatusRequestTimeout, fmt.Sprintf("the request did not arrive within %v", readTimeout))
	case err != nil:
		return newProblem(http.StatusBadRequest, "cannot read the body: "+err.Error())
	case len(body) == 0:
		return newProblem(http.StatusBadRequest, "the request needs a body")
	}
	g.body = body
	return nil
}

// A chargedReader charges a body to the memory of its caller while the body arrives. The declared length
// costs nothing, because it may be absent or false.
type chargedReader struct {
	body io.Reader
	req  *guard.HTTPRequest
	// credit is the number of bytes that can still be read without a charge.
	credit int
	// refusal is the status error of a charge that has failed.
	refusal error
}

// Read implements io.Reader.
func (c *chargedReader) Read(p []byte) (int, error) {
	n, err := c.body.Read(p)
	c.credit -= n
	if c.credit < 0 {
		c.refusal = c.req.Reserve(memoryPerByte * -c.credit)
		c.credit = 0
	}
	return n, cmp.Or(c.refusal, err)
}

// checkMediaType checks the type and the encoding of a body.
//
// The type of a form is accepted, and its body is read as JSON, because "curl -d" sends that type.
// A browser that is too old to send Origin can post such a form to another origin, but it
// percent-encodes the braces and colons, so the body is never valid. A form of the type text/plain
// can be valid JSON, and is refused.
func checkMediaType(r *http.Request, op *operation) *Problem {
	if coding := r.Header.Get("Content-Encoding"); coding != "" && coding != "identity" {
		return newProblem(http.StatusUnsupportedMediaType, "the body must not be compressed")
	}
	header := r.Header.Get("Content-Type")
	if header == "" || header == "application/json" {
		return nil
	}
	media, _, _ := mime.ParseMediaType(header) // A malformed type is empty.
	if media == "application/json" || media == "application/x-www-form-urlencoded" || op.fileBody && media == yamlType {
		return nil
	}
	return newProblem(http.StatusUnsupportedMediaType, fmt.Sprintf("Content-Type: got %.64q, want application/json", header))
}
