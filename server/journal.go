package server

import (
	"context"
	"fmt"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/tkcoord/tkcoord/server/journal"
)

// startJournal opens the journal's file, which may be in the data directory that openNode has created.
func (s *Server) startJournal() error {
	if s.journal == nil {
		return nil
	}
	if err := s.journal.Start(s.node.StoredLog(), s.node.IsLoneVoter()); err != nil {
		return fmt.Errorf("--journal: %w", err)
	}
	return nil
}

// Journal returns the writer of the node's journal, or nil if the node has none.
func (s *Server) Journal() *journal.Writer { return s.journal }

// watchJournal registers the metrics of the journal. They have no values if w is nil.
func watchJournal(meter metric.Meter, w *journal.Writer) error {
	r := registrar{meter: meter}
	lines := r.counter("tkcoord.journal.lines", "", "Lines that this node has written to its journal.")
	gaps := r.counter("tkcoord.journal.gaps", "", "Gaps in this node's journal, by reason: overflow, snapshot, sync or changed.")
	queued := r.gauge("tkcoord.journal.queued", "By", "Memory of the lines that wait to be written to this node's journal.")
	if r.err != nil {
		return r.err
	}
	_, err := meter.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		if w == nil {
			return nil
		}
		status := w.Status()
		o.ObserveInt64(lines, status.Lines)
		o.ObserveInt64(queued, int64(status.QueuedBytes))
		for reason, n := range status.Gaps {
			o.ObserveInt64(gaps, n, metric.WithAttributes(attribute.String("reason", string(reason))))
		}
		return nil
	}, r.all...)
	return err
}
