package server

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"
	"github.com/tkcoord/tkcoord/internal/health"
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
// Unknown paths and methods other than GET and HEAD get the responses that the ThrottleKit contract
// specifies.
func httpHandler(n *transport.Node, serviceHealth func() health.Report, metrics http.Handler, profiles bool) http.Handler {
	mux := http.NewServeMux()
	if profiles {
		mux.HandleFunc("GET /debug/pprof/", pprof.Index)
		mux.HandleFunc("GET /debug/pprof/profile", pprof.Profile)
		mux.HandleFunc("GET /debug/pprof/trace", pprof.Trace)
	}
	alive := func(w http.ResponseWriter, _ *http.Request) { respondProbe(w, n.Replica().Halted()) }
	mux.Handle("GET /metrics", metrics)
	mux.HandleFunc("GET /healthz", alive)
	mux.HandleFunc("GET /health", alive)
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, _ *http.Request) {
		if report := serviceHealth(); !report.IsReady() {
			plainText(w, http.StatusServiceUnavailable, report.Explain())
			return
		}
		respondProbe(w, nil)
	})
	mux.HandleFunc("GET /safez", func(w http.ResponseWriter, r *http.Request) { respondProbe(w, n.CheckSafeToStop(r.Context(), "")) })
	mux.HandleFunc("/", func(w http.ResponseWriter, req *http.Request) {
		if req.Method != http.MethodGet && req.Method != http.MethodHead {
			plainText(w, http.StatusMethodNotAllowed, "method not allowed")
			return
		}
		plainText(w, http.StatusNotFound, "not found (try /metrics or /healthz)")
	})
	return mux
}

func plainText(w http.ResponseWriter, code int, text string) {
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	w.WriteHeader(code)
	fmt.Fprintln(w, text)
}

// A metricsHandler serves a node's metrics to Prometheus.
type metricsHandler struct {
	// contract writes the series of the ThrottleKit contract, which come first. It may be nil.
	contract func(io.Writer) error
	// rest gathers all other series.
	rest prometheus.Gatherer
	log  *slog.Logger
}

// ServeHTTP implements http.Handler. It always uses version 0.0.4 of the text format, regardless of
// the Accept header.
func (s *metricsHandler) ServeHTTP(w http.ResponseWriter, _ *http.Request) {
	var b bytes.Buffer // Buffer the output, so that a failure can still set the status code.
	if err := s.write(&b); err != nil {
		s.log.Error("failed to gather metrics", "err", err)
		plainText(w, http.StatusInternalServerError, "internal error, see the node's log")
		return
	}
	w.Header().Set("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
	_, _ = b.WriteTo(w) // The write fails only if the client has disconnected.
}

func (s *metricsHandler) write(w io.Writer) error {
	if s.contract != nil {
		if err := s.contract(w); err != nil {
			return err
		}
	}
	families, err := s.rest.Gather()
	if err != nil {
		return err
	}
	enc := expfmt.NewEncoder(w, expfmt.NewFormat(expfmt.TypeTextPlain))
	for _, f := range families {
		if err := enc.Encode(f); err != nil {
			return err
		}
	}
	return nil
}

// respondProbe responds with 200 if err is nil, and otherwise with 503 and the error's message.
func respondProbe(w http.ResponseWriter, err error) {
	if err != nil {
		plainText(w, http.StatusServiceUnavailable, err.Error())
		return
	}
	plainText(w, http.StatusOK, "ok")
}

// serveHTTP serves until ctx ends, and then waits up to two seconds for the requests in flight.
func serveHTTP(ctx context.Context, l net.Listener, h http.Handler) error {
	s := &http.Server{Handler: h, ReadHeaderTimeout: 5 * time.Second, MaxHeaderBytes: 64 << 10}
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
