package console

import (
	"bytes"
	"cmp"
	"context"
	"html/template"
	"net/http"
	"strconv"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/methods"
	"github.com/tkcoord/tkcoord/server/service"
)

// templates returns the parsed templates. They are parsed for the first page, which keeps the start of a node cheap.
var templates = sync.OnceValue(parseTemplates)

func parseTemplates() *template.Template {
	return template.Must(template.New("").Funcs(functions).ParseFS(files, "templates/*.html"))
}

// A visit is one request of a browser.
type visit struct {
	console  *Console
	services *service.Services
	w        http.ResponseWriter
	r        *http.Request
	conn     *guard.HTTPConn
	node     Node
	// req is nil until the caller has been accepted.
	req *guard.HTTPRequest
	// hasSession is true if the caller's token came from a cookie.
	hasSession bool
}

func (v *visit) param(name string) string { return v.r.Form.Get(name) }

// numberParam returns a parameter that is a number of at most the given bits, or 0 if it is anything else.
func (v *visit) numberParam(name string, bits int) uint64 {
	n, err := strconv.ParseUint(v.param(name), 10, bits)
	if err != nil {
		return 0
	}
	return n
}

// isUpdate reports whether the script of an open page has sent the request. It needs only the live parts.
func (v *visit) isUpdate() bool { return v.r.Header.Get("Tkcoord-Update") != "" }

// mayListKeys reports whether the page may show a list of the keys of d. Only the root lists the keys
// of its policies. The leader scans all keys for a list, so updates of a page do not repeat it.
func (v *visit) mayListKeys(d definition) bool { return !d.Inherited && !v.isUpdate() }

func (v *visit) redirect(to string) { http.Redirect(v.w, v.r, to, http.StatusSeeOther) }

// A failure explains why a page, or a part of one, cannot be shown.
type failure struct {
	// Status is the HTTP status if the whole page fails.
	Status      int
	Title, Text string
}

var noLeader = &failure{http.StatusServiceUnavailable, "No leader", "This needs the cluster's leader, and there is none at the moment."}

// failureOf converts a status error.
func failureOf(err error) *failure {
	s := status.Convert(err)
	f := &failure{http.StatusServiceUnavailable, "Not available", sentence(s.Message())}
	switch s.Code() {
	case codes.InvalidArgument, codes.OutOfRange, codes.Unimplemented:
		f.Status, f.Title = http.StatusUnprocessableEntity, "Not possible"
	case codes.FailedPrecondition, codes.Aborted, codes.AlreadyExists:
		f.Status, f.Title = http.StatusConflict, "Not possible"
	case codes.NotFound:
		f.Status, f.Title = http.StatusNotFound, "Not found"
	case codes.Unauthenticated, codes.PermissionDenied:
		f.Status, f.Title = http.StatusForbidden, "Not allowed"
	case codes.ResourceExhausted:
		f.Status, f.Title = http.StatusTooManyRequests, "Too busy"
	case codes.DeadlineExceeded:
		f.Text = "The cluster did not respond in time."
	}
	return f
}

// checkRole returns nil if the caller's role allows a method.
func (v *visit) checkRole(method string) *failure {
	var names []string
	for _, role := range v.req.MissingRoles(method) {
		names = append(names, string(role))
	}
	if names == nil {
		return nil
	}
	return &failure{http.StatusForbidden, "Not allowed", "This needs the role " + joinWithOr(names) + "."}
}

// call passes req through the guard to handle. It does not try a method that the caller's role
// forbids, because the audit log would record that for every update of a page.
func call[Q, R proto.Message](v *visit, handle func(context.Context, Q) (R, error), req Q) (none R, _ *failure) {
	if f := v.checkRole(methods.OfRequest(req)); f != nil {
		return none, f
	}
	res, err := guard.Call(v.req.Context(), v.req, handle, req)
	if err != nil {
		return none, failureOf(err)
	}
	return res, nil
}

// callLeader is like call, for a method that needs the leader. It does not wait for an election.
func callLeader[Q, R proto.Message](v *visit, handle func(context.Context, Q) (R, error), req Q) (none R, _ *failure) {
	if !v.node.HasLeader {
		return none, cmp.Or(v.checkRole(methods.OfRequest(req)), noLeader)
	}
	return call(v, handle, req)
}

// A frame is what surrounds the content of every page.
type frame struct {
	Title string
	// Section names the current entry of the navigation.
	Section string
	// Update is the URL from which the script updates the page, or "" if the page is not live.
	Update string
	// SkippedUpdates is how many of its regular updates the script leaves out before it makes one.
	SkippedUpdates int
	// Policy, if not empty, is the policy that a search for a customer selects.
	Policy string

	// The remaining fields are set by render. Caller is nil before the caller has been accepted.
	Node       Node
	Caller     *incoming.Caller
	HasSession bool
	Content    template.HTML
}

// show renders a page that updates itself from its own URL.
func (v *visit) show(name, title, section string, data any) {
	v.render(http.StatusOK, name, frame{Title: title, Section: section, Update: v.r.URL.RequestURI()}, data)
}

func (v *visit) showFailure(f *failure) {
	v.render(f.Status, "error", frame{Title: f.Title}, f)
}

func (v *visit) showError(code int, title, text string) { v.showFailure(&failure{code, title, text}) }

// pageWeight is the work of rendering a page, in the unit of package admission. It equals that of 32 checks.
const pageWeight = 512

// render sends the named template inside the frame, and charges that work to the caller.
func (v *visit) render(code int, name string, f frame, data any) {
	req := v.req
	if req != nil {
		f.Node, f.Caller, f.HasSession = v.node, new(req.Caller()), v.hasSession
	} else {
		req = v.identify(v.r.Header.Get("Authorization"))
		if req == nil {
			return
		}
		defer req.End()
	}
	var content, page bytes.Buffer
	var err error
	shed := req.Compute(pageWeight, func() {
		err = templates().ExecuteTemplate(&content, name+".html", data)
		f.Content = template.HTML(content.String()) // The template has escaped it.
		err = cmp.Or(err, templates().ExecuteTemplate(&page, "frame.html", f))
	})
	if shed != nil {
		v.refuse(shed)
		return
	}
	if err != nil {
		v.console.cfg.Log.Error("failed to render a page of the console", "page", name, "err", err)
		http.Error(v.w, "internal error, see the node's log", http.StatusInternalServerError)
		return
	}
	v.w.Header().Set("Content-Type", "text/html; charset=utf-8")
	v.w.WriteHeader(code)
	_, _ = page.WriteTo(v.w) // The write fails only if the client has disconnected.
}

// refuse answers with a status error in plain text, for a caller on whom no work may be spent.
func (v *visit) refuse(err error) {
	f := failureOf(err)
	http.Error(v.w, f.Text, f.Status)
}
