package bench

import (
	"context"
	"fmt"
	"path/filepath"

	"github.com/tkcoord/tkcoord/jepsen/perf/overload"
)

// overload measures how many checks three throttled nodes decide when they are offered three times
// their capacity. It uses the test of package overload, without the other callers.
func (c *Config) overload(ctx context.Context, r *Report) error {
	const flood = "3x"
	o := overload.DefaultOptions()
	o.Binary, o.Dir, o.Only, o.Out = c.Binary, filepath.Join(c.Dir, "overload"), []string{flood}, c.Progress
	s, err := overload.Run(ctx, o)
	if err != nil {
		return fmt.Errorf("overload: %w", err)
	}
	note := fmt.Sprintf("unary, mutual TLS, %.0f%% of a core for each node", 100*o.Share)
	r.Rows = append(r.Rows,
		Row{Name: "throttled nodes, at their peak", Value: s.Capacity, Unit: "checks/s", Note: note},
		Row{Name: "throttled nodes, offered three times that", Value: s.Decided[flood], Unit: "checks/s", Note: note})
	r.Ratios = append(r.Ratios, newRatio("decisions at three times the capacity, against the peak", s.Decided[flood]/s.Capacity))
	return nil
}
