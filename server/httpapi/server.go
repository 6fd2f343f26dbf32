package httpapi

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/danielgtaylor/huma/v2"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/security/preauth"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/batch"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/console"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/service"
)

// These limits keep slow and idle clients from holding resources.
const (
	// headerTimeout covers the TLS handshake and the headers of a request.
	headerTimeout = 5 * time.Second
	// readTimeout covers the whole request, including its body.
	readTimeout = admission.ArrivalTimeout
	// idleTimeout is the same for clients with and without a role.
	idleTimeout    = preauth.IdleTimeout
	maxHeaderBytes = 64 << 10
)

// A Backend has the methods of service.Services that need no replica. It must be safe for concurrent use.
type Backend interface {
	Decide(context.Context, *decide.Request) (decide.Result, error)
	Undo(context.Context, *decide.Request) (decide.Result, error)
	Catalog() *catalog.Catalog
	NodeState() string
}

// Config configures a Server. All fields are required unless their comments say otherwise.
type Config struct {
	// Guard authorizes and admits the requests, Backend decides their charges, and Batches serves their batches.
	Guard   *guard.Guard
	Backend Backend
	Batches *batch.Server
	// Services executes all other calls at a node. An edge process has PassOn instead, which sends req to the cluster as a call of
	// its gRPC method, and stores the response in res. Its error is a status error.
	Services *service.Services
	PassOn   func(ctx context.Context, req, res proto.Message) error
	// Clock returns the node's estimate of the cluster clock.
	Clock func() clock.Millis
	// Hosts lists further DNS names by which clients may address a node that does not authenticate them. It may be empty.
	Hosts []string
	// Console serves the pages for browsers. It is nil in an edge process.
	Console *console.Console
	Log     *slog.Logger
}

// A Server serves the HTTP API of one node.
type Server struct {
	cfg  Config
	http *http.Server
	// routes returns the router. It is built for the first request, which keeps the start of a node cheap.
	routes func() *http.ServeMux
	// draining ends when the node begins to shut down.
	draining   context.Context
	beginDrain context.CancelFunc
	// connections counts the goroutines that serve connections.
	connections sync.WaitGroup
}

// connKey is the context key of a request's *guard.HTTPConn.
type connKey struct{}

func connOf(r *http.Request) *guard.HTTPConn { return r.Context().Value(connKey{}).(*guard.HTTPConn) }

// NewServer returns a server. Call Run to start serving.
func NewServer(cfg Config) *Server {
	s := &Server{cfg: cfg}
	s.routes = sync.OnceValue(s.newRouter)
	s.draining, s.beginDrain = context.WithCancel(context.Background())
	// The server speaks only HTTP/1.1. A connection then has one request at a time, so the bound on
	// connections also bounds the requests that are still arriving.
	s.http = &http.Server{
		Handler: s, ReadHeaderTimeout: headerTimeout, ReadTimeout: readTimeout, IdleTimeout: idleTimeout, MaxHeaderBytes: maxHeaderBytes,
		ErrorLog:                     slog.NewLogLogger(cfg.Log.Handler(), slog.LevelError),
		ConnContext:                  func(ctx context.Context, c net.Conn) context.Context { return context.WithValue(ctx, connKey{}, c) },
		DisableGeneralOptionsHandler: true, // It would bypass the throttle for requests.
		ConnState:                    s.noteState,
	}
	return s
}

// noteState implements http.Server.ConnState.
func (s *Server) noteState(conn net.Conn, state http.ConnState) {
	switch state {
	case http.StateNew:
		s.connections.Add(1)
	case http.StateIdle:
		conn.(*guard.HTTPConn).SetIdle()
	case http.StateClosed:
		s.connections.Done()
	case http.StateActive, http.StateHijacked:
	}
}

// Run serves on l until ctx ends. It then cancels the requests that Drain has not finished, and waits for
// their handlers.
func (s *Server) Run(ctx context.Context, l net.Listener) error {
	s.http.BaseContext = func(net.Listener) context.Context { return ctx }
	closeAll := func() { _ = s.http.Close() } // The only error is that of closing the listener twice.
	defer s.connections.Wait()
	defer closeAll()
	defer context.AfterFunc(ctx, closeAll)()
	if err := s.http.Serve(listener{l, s.cfg.Guard}); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("serve the HTTP API on %s: %w", l.Addr(), err)
	}
	<-ctx.Done()
	return nil
}

// Drain stops accepting connections, ends the waits for permits, and waits until the requests in flight
// have finished or ctx has ended.
func (s *Server) Drain(ctx context.Context) {
	s.beginDrain()
	_ = s.http.Shutdown(ctx) // Run closes the connections that remain.
}

// A listener hands its connections to the guard, which secures and counts them.
type listener struct {
	net.Listener
	guard *guard.Guard
}

// Accept implements net.Listener.
func (l listener) Accept() (net.Conn, error) {
	raw, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return l.guard.NewHTTPConn(raw), nil
}

// ServeHTTP implements http.Handler, for the connections of Run.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	h := w.Header()
	h["Cache-Control"], h["X-Content-Type-Options"] = noStore, noSniff
	conn := connOf(r)
	end, err := s.cfg.Guard.AcceptHTTP(conn, r.Header.Get("Authorization"))
	defer end()
	if conn.Draining() {
		h.Set("Connection", "close")
	}
	if err != nil {
		new(operation).problemOf(err).write(w)
		return
	}
	if p := r.URL.EscapedPath(); p != path.Clean(p) || !strings.HasPrefix(p, "/") { // The router would redirect the request.
		s.refuseUnrouted(w, r, notFound())
		return
	}
	s.routes().ServeHTTP(w, r)
}

func notFound() *Problem {
	return newProblem(http.StatusNotFound, "there is no such path: /openapi.json lists the operations")
}

// addOperations declares all operations, and adds their routes to mux.
func (s *Server) addOperations(mux *http.ServeMux) huma.API {
	api := &router{newAPI(), s, mux}
	s.addChecks(api)
	s.addReservations(api)
	s.addPermits(api)
	addKeys(api)
	addPolicies(api)
	addStatus(api)
	s.addHealth(api)
	s.addForwardAuth(api)
	return api
}

// newRouter returns the routes of the operations, the console and the OpenAPI document.
func (s *Server) newRouter() *http.ServeMux {
	mux := http.NewServeMux()
	api := s.addOperations(mux)
	addForwardAuthMethods(mux)
	if s.cfg.Console != nil {
		s.addConsole(mux)
	}

	document := sync.OnceValues(func() ([]byte, error) { return json.Marshal(s.newDocument()) })
	mux.HandleFunc("GET /openapi.json", func(w http.ResponseWriter, _ *http.Request) {
		text, err := document()
		if err != nil {
			newProblem(http.StatusInternalServerError, err.Error()).write(w)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		_, _ = w.Write(text) // The write fails only if the client has disconnected.
	})
	paths := strings.Join(slices.Sorted(maps.Keys(api.OpenAPI().Paths)), ", ")
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) { s.refuseUnrouted(w, r, unrouted(mux, r, paths)) })
	return mux
}

// addConsole routes the pages of the console, which has its own checks of a request's origin.
func (s *Server) addConsole(mux *http.ServeMux) {
	for pattern, serve := range s.cfg.Console.Routes() {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			if p := s.checkHost(r); p != nil {
				p.write(w)
				return
			}
			serve(w, r, connOf(r))
		})
	}
}

// unknownOperation stands for the operation of a request that matches none. Most likely, a check was meant.
var unknownOperation = operation{method: "HTTP", path: "/v1/...", rpc: throttlekitv1.RateLimiter_Check_FullMethodName}

// refuseUnrouted responds with p to a request that matches no operation.
func (s *Server) refuseUnrouted(w http.ResponseWriter, r *http.Request, p *Problem) {
	// Browsers also ask for other paths, and any web page can make a browser send a request.
	before, after, isForAPI := strings.Cut(r.URL.Path, "/v1/")
	if isForAPI && s.checkHost(r) == nil && checkOrigin(r) == nil {
		name, _, _ := strings.Cut(after, "/") // The rest may have a key.
		p.hiddenDetail = fmt.Sprintf("the %.10s under %.100q is not an endpoint; see /openapi.json", r.Method, before+"/v1/"+name)
		s.noteProblem(r, &unknownOperation, p)
	}
	p.write(w)
}

// unrouted returns the problem with a request that matches no operation. paths lists those of the API.
func unrouted(mux *http.ServeMux, r *http.Request, paths string) *Problem {
	var allowed []string
	for _, method := range []string{http.MethodGet, http.MethodPost, http.MethodDelete} {
		if _, pattern := mux.Handler(&http.Request{Method: method, Host: r.Host, URL: r.URL}); pattern != "/" {
			allowed = append(allowed, method)
		}
	}
	if len(allowed) == 0 {
		p := notFound()
		p.Detail += "; policies and keys go into the body or the query of " + paths
		return p
	}
	p := newProblem(http.StatusMethodNotAllowed, "this path needs the method "+strings.Join(allowed, " or "))
	p.headers.Set("Allow", strings.Join(allowed, ", "))
	return p
}
