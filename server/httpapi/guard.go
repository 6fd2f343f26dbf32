package httpapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"mime"
	"net/http"
	"os"

	"github.com/tkcoord/tkcoord/server/guard"
)

const (
	// unchargedBody is the size in bytes up to which a body takes no more memory than its connection.
	unchargedBody = 4 << 10
	// memoryPerByte estimates the bytes of memory that one byte of a body takes until the response is sent.
	memoryPerByte = 8
)

// guard serves a request for op. Nothing is read or decoded for a caller that may not use the operation.
func (s *Server) guard(w http.ResponseWriter, r *http.Request, op *operation) {
	headers, p := s.screen(r, op)
	if p != nil {
		s.respond(w, r, op, p)
		return
	}
	req, err := s.cfg.Guard.BeginHTTP(r.Context(), connOf(r), headers, op.rpc)
	if err != nil {
		s.respond(w, r, op, op.problemOf(err))
		return
	}
	defer req.End()
	g := &guarded{HTTPRequest: req, config: &s.cfg, request: r, responseHeader: w.Header()}
	if r.Method == http.MethodPost {
		if p := g.readBody(w, r, op); p != nil {
			s.respond(w, r, op, p)
			return
		}
	}
	s.respond(w, r, op, op.handle(context.WithValue(req.Context(), guardedKey{}, g), g))
}

// respond sends the response of an operation, together with the node's present state.
func (s *Server) respond(w http.ResponseWriter, r *http.Request, op *operation, out output) {
	if p, isProblem := out.(*Problem); isProblem {
		s.noteProblem(r, op, p)
	}
	if !op.forwardAuth {
		w.Header()[stateHeader] = []string{s.cfg.Backend.NodeState()}
	}
	out.write(w)
}

// noteProblem passes the problem with a request for op to the guard, which shows the mistakes of applications to operators.
func (s *Server) noteProblem(r *http.Request, op *operation, p *Problem) {
	if p.Status == http.StatusRequestTimeout { // The network is at fault.
		return
	}
	s.cfg.Guard.NoteHTTPError(connOf(r), guard.HTTPError{
		Operation: op.method + " " + op.path, Method: op.rpc, Authorization: op.authorizationOf(r),
		Reason: p.Reason, Detail: cmp.Or(p.hiddenDetail, p.Detail),
	})
}

// authorizationOf returns the header Authorization of a request for op, in the form that the guard reads.
func (op *operation) authorizationOf(r *http.Request) string {
	// Traefik cannot set a header for its request alone, but it sends the password of its URL.
	if _, token, ok := r.BasicAuth(); ok && op.forwardAuth {
		return "Bearer " + token
	}
	return r.Header.Get("Authorization")
}

// screen checks what can be checked without knowing the caller, and returns the headers that may reach the
// node's guard.
func (s *Server) screen(r *http.Request, op *operation) (guard.HTTPHeaders, *Problem) {
	if p := s.checkHost(r); p != nil {
		return guard.HTTPHeaders{}, p
	}
	if op.forwardAuth {
		return op.screenForwardAuth(r)
	}
	if p := checkOrigin(r); p != nil {
		return guard.HTTPHeaders{}, p
	}
	return guard.HTTPHeaders{
		Authorization: r.Header.Get("Authorization"), IdempotencyKeys: r.Header.Values("Idempotency-Key"),
		Traceparent: r.Header.Get("Traceparent"),
	}, op.screenQuery(r.URL.RawQuery)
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
	body, err := readAll(charged, r.ContentLength)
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

// readAll is io.ReadAll for a body with a declared length, which is -1 if it is unknown. A small body
// gets a buffer of its own size, because that of io.ReadAll is ten times as large as a usual check.
func readAll(r io.Reader, length int64) ([]byte, error) {
	if length < 0 || length > unchargedBody {
		return io.ReadAll(r)
	}
	body := make([]byte, length)
	_, err := io.ReadFull(r, body)
	return body, err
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
	isJSON := media == "application/json" || media == "application/x-www-form-urlencoded"
	isPolicyFile := op.fileBody && media == yamlType
	if isJSON || isPolicyFile {
		return nil
	}
	return newProblem(http.StatusUnsupportedMediaType, fmt.Sprintf("Content-Type: got %.64q, want application/json", header))
}
