package server

import (
	"bytes"
	"io"
	"log/slog"
	"net/http"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"
)

// gatherPause is the least time from the end of one gathering of the metrics to the start of the next.
const gatherPause = time.Second

// A metricsHandler serves a node's metrics to Prometheus. Requests that arrive during a gathering or the pause
// after it share the next gathering. A response is therefore never older than its request.
type metricsHandler struct {
	// contract writes the series of the ThrottleKit contract, which come first.
	contract func(io.Writer) error
	// rest gathers all other series.
	rest prometheus.Gatherer
	log  *slog.Logger

	// idle holds the time at which the next gathering may start. It is empty while a request waits for that time or gathers.
	idle chan time.Time

	mu   sync.Mutex // guards next
	next *gathering // has not started yet
}

// A gathering is one reading of all metrics.
type gathering struct {
	done chan struct{} // closed once the fields below are set
	text bytes.Buffer
	err  error
}

func newMetricsHandler(contract func(io.Writer) error, rest prometheus.Gatherer, log *slog.Logger) *metricsHandler {
	s := &metricsHandler{contract: contract, rest: rest, log: log, idle: make(chan time.Time, 1)}
	s.next = &gathering{done: make(chan struct{})}
	s.idle <- time.Time{}
	return s
}

// ServeHTTP implements http.Handler. It always uses version 0.0.4 of the text format, regardless of
// the Accept header.
func (s *metricsHandler) ServeHTTP(w http.ResponseWriter, _ *http.Request) {
	g := s.awaitGathering()
	if g.err != nil {
		plainText(w, http.StatusInternalServerError, "internal error, see the node's log")
		return
	}
	w.Header().Set("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
	_, _ = w.Write(g.text.Bytes()) // The write fails only if the client has disconnected.
}

// awaitGathering returns the next gathering when it is done, and performs it unless another request does.
func (s *metricsHandler) awaitGathering() *gathering {
	s.mu.Lock()
	g := s.next
	s.mu.Unlock()
	select {
	case <-g.done:
	case start := <-s.idle:
		s.gather(g, start)
	}
	return g
}

// gather performs g at the time start, which the caller has taken from s.idle, unless g is done already.
func (s *metricsHandler) gather(g *gathering, start time.Time) {
	defer func() { s.idle <- start }()
	select {
	case <-g.done:
		return
	default:
	}
	time.Sleep(time.Until(start))
	s.mu.Lock()
	s.next = &gathering{done: make(chan struct{})}
	s.mu.Unlock()
	defer close(g.done)
	g.err = s.write(&g.text)
	if g.err != nil {
		s.log.Error("failed to gather metrics", "err", g.err)
	}
	start = time.Now().Add(gatherPause)
}

func (s *metricsHandler) write(w io.Writer) error {
	if err := s.contract(w); err != nil {
		return err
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
