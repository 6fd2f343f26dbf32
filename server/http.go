package server

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/pprof"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/internal/security/preauth"
	"github.com/tkcoord/tkcoord/server/service"
	"github.com/tkcoord/tkcoord/transport"
)

// httpHandler returns the handler for a node's operational HTTP endpoints:
//
//	/metrics       metrics in the Prometheus text format
//	/healthz       200 while the state machine is running; also served as /health
//	/readyz        200 while the node is ready for traffic, otherwise 503 with the reason
//	/safez         200 while the node can safely be stopped, otherwise 503 with the reason
//	/debug/pprof/  profiles, if they are enabled
//
// Unless callers is nil, the metrics and the profiles need a token. Unknown paths and methods other than GET and HEAD get the
// responses that the ThrottleKit contract specifies.
func httpHandler(n *transport.Node, services *service.Services, metrics http.Handler, profiles bool, callers *access.Callers) http.Handler {
	mux := http.NewServeMux()
	if profiles {
		mux.HandleFunc("GET /debug/pprof/", requireRole(callers, throttled(pprof.Index), access.Operator))
		mux.HandleFunc("GET /debug/pprof/profile", requireRole(callers, throttled(pprof.Profile), access.Operator))
		mux.HandleFunc("GET /debug/pprof/trace", requireRole(callers, throttled(pprof.Trace), access.Operator))
	}
	alive := func(w http.ResponseWriter, _ *http.Request) { respondProbe(w, n.Replica().Halted()) }
	mux.HandleFunc("GET /metrics", requireRole(callers, throttled(metrics.ServeHTTP), access.Reader, access.Operator))
	mux.HandleFunc("GET /healthz", alive)
	mux.HandleFunc("GET /health", alive)
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, _ *http.Request) {
		if report := services.ServiceHealth(); !report.IsReady() {
			plainText(w, http.StatusServiceUnavailable, "node "+n.ID()+" is not ready: "+report.Explain())
			return
		}
		respondProbe(w, nil)
	})
	mux.HandleFunc("GET /safez", throttled(func(w http.ResponseWriter, r *http.Request) {
		respondProbe(w, services.CheckSafeToStop(r.Context(), "")) // This calls all other nodes, and an old result would be unsafe.
	}))
	mux.HandleFunc("/", respondUnrouted)
	return mux
}

// respondUnrouted answers a request that matches none of the operational endpoints.
func respondUnrouted(w http.ResponseWriter, req *http.Request) {
	if req.Method != http.MethodGet && req.Method != http.MethodHead {
		plainText(w, http.StatusMethodNotAllowed, "method not allowed")
		return
	}
	plainText(w, http.StatusNotFound, "not found (try /metrics or /healthz)")
}

// requireRole returns a handler that passes a request to h only if its bearer token has one of roles. It returns h if callers is nil.
func requireRole(callers *access.Callers, h http.HandlerFunc, roles ...access.Role) http.HandlerFunc {
	if callers == nil {
		return h
	}
	var names []string
	for _, role := range roles {
		names = append(names, string(role))
	}
	return func(w http.ResponseWriter, r *http.Request) {
		scheme, token, _ := strings.Cut(r.Header.Get("Authorization"), " ")
		id, isKnown := callers.LookupToken(strings.TrimSpace(token))
		need := fmt.Sprintf("%s needs a bearer token with the role %s", r.Pattern, strings.Join(names, " or "))
		switch {
		case !isKnown || !strings.EqualFold(scheme, "Bearer"):
			w.Header().Set("WWW-Authenticate", `Bearer realm="tkcoord"`)
			plainText(w, http.StatusUnauthorized, need)
		case !slices.Contains(roles, id.Role):
			plainText(w, http.StatusForbidden, fmt.Sprintf("%s, and %s has the role %s", need, id.Name, id.Role))
		default:
			h(w, r)
		}
	}
}

func plainText(w http.ResponseWriter, code int, text string) {
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	w.WriteHeader(code)
	fmt.Fprintln(w, text)
}

// respondProbe responds with 200 if err is nil, and otherwise with 503 and the error's message.
func respondProbe(w http.ResponseWriter, err error) {
	if err != nil {
		plainText(w, http.StatusServiceUnavailable, err.Error())
		return
	}
	plainText(w, http.StatusOK, "ok")
}

// costlyInterval is the average time between two requests to an endpoint whose work is costly.
const costlyInterval = 50 * time.Millisecond

// throttled returns a handler that passes one request per costlyInterval to h. Addresses take turns.
func throttled(h http.HandlerFunc) http.HandlerFunc {
	throttle := preauth.NewThrottle(1, costlyInterval)
	return func(w http.ResponseWriter, r *http.Request) {
		if err := throttle.Wait(r.Context(), r.RemoteAddr); err != nil {
			plainText(w, http.StatusTooManyRequests, err.Error())
			return
		}
		h(w, r)
	}
}

// These limits apply to each request to the operational endpoints, whose clients count as unauthenticated.
const (
	maxHeaderBytes = 16 << 10
	readTimeout    = 5 * time.Second
	// writeTimeout also bounds how long a client can keep old metrics in memory. Package pprof extends it for profiles.
	writeTimeout = 15 * time.Second
)

// A limitedListener puts its connections under a limiter, and records those that speak the wrong protocol.
type limitedListener struct {
	net.Listener
	limiter    *preauth.Limiter
	handshakes *handshake.Recorder
}

// limitListener wraps l. openFiles is guard.Limits.OpenFiles.
func limitListener(l net.Listener, openFiles int, handshakes *handshake.Recorder) limitedListener {
	return limitedListener{l, preauth.NewPeerLimiter(openFiles, handshakes), handshakes}
}

// A limitedConn is a connection of a limitedListener.
type limitedConn struct {
	net.Conn
	limited *preauth.Conn
}

// connKey is the context key of a request's limitedConn.
type connKey struct{}

// Accept implements net.Listener.
func (l limitedListener) Accept() (net.Conn, error) {
	raw, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	limited := l.limiter.Admit(handshake.HTTP, raw)
	return limitedConn{l.handshakes.ExpectHTTP(handshake.HTTP, limited), limited}, nil
}

// serveHTTP serves until ctx ends, and then waits up to two seconds for the requests in flight.
func serveHTTP(ctx context.Context, l limitedListener, h http.Handler) error {
	s := &http.Server{
		ReadTimeout: readTimeout, WriteTimeout: writeTimeout, IdleTimeout: preauth.IdleTimeout, MaxHeaderBytes: maxHeaderBytes,
		ConnContext:                  func(ctx context.Context, c net.Conn) context.Context { return context.WithValue(ctx, connKey{}, c) },
		DisableGeneralOptionsHandler: true, // It would bypass the throttle for requests.
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			conn := r.Context().Value(connKey{}).(limitedConn).limited
			defer conn.BeginRequest()()
			if err := conn.WaitToServe(); err != nil {
				plainText(w, http.StatusTooManyRequests, err.Error())
				return
			}
			h.ServeHTTP(w, r)
		}),
	}
	ended := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		defer close(ended)
		quit, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		defer cancel()
		_ = s.Shutdown(quit) // Connections that remain open are closed when the process exits.
	})
	defer stop()
	if err := s.Serve(l); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("serve HTTP on %s: %w", l.Addr(), err)
	}
	<-ended
	return nil
}
