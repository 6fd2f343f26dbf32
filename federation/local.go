package federation

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// reportInterval is how often, in ms, a region looks for changes in the reports of its own regions.
const reportInterval clock.Millis = 1000

// A localReporter decides when a region sends the names of its local policies to its parent. The
// parent stores them, so they are sent only at the start of a term or session, and when they
// change.
type localReporter struct {
	report *fsm.LocalReport // nil until the first call of pending
	// version is the version of the region's policies when report was made.
	version uint64
	madeAt  clock.Millis
	// delivered is true if the parent has replied to a request that carried report.
	delivered bool
}

// pending returns the report for the next request, or nil if the parent has the current one.
func (r *localReporter) pending(m *fsm.Machine, now clock.Millis) *fsm.LocalReport {
	// The report includes those of this region's own regions, which change without a new version of the policies.
	mayBeOutdated := now-r.madeAt >= reportInterval && len(m.Regions()) > 0
	if r.report == nil || r.version != m.PolicyVersion() || mayBeOutdated {
		r.version, r.madeAt = m.PolicyVersion(), now
		if current := m.LocalReport(); r.report == nil || !current.Equal(r.report) {
			r.report, r.delivered = current, false
		}
	}
	if r.delivered {
		return nil
	}
	return r.report
}

// acknowledge records that the parent has replied to a request that carried sent, which may be nil.
func (r *localReporter) acknowledge(sent *fsm.LocalReport) {
	if sent != nil && sent == r.report {
		r.delivered = true
	}
}
