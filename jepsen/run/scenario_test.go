package run

import (
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/traffic"
)

// A run must not require more of its log than its faults leave, and a run with regions must keep all entries.
func TestRequiredPartOfLog(t *testing.T) {
	for _, w := range traffic.Workloads() {
		s, hasRegions := DefaultScenario(), len(w.Regions) > 0
		s.Workload, s.Compact, s.Time = w.Name, true, 10*time.Minute
		if s.truncatesLogs() == hasRegions {
			t.Errorf("%s: truncatesLogs = %v with regions %q", w.Name, s.truncatesLogs(), w.Regions)
		}
		required, afterFaults := s.needs(w).Covered, calmTime.Seconds()/s.Time.Seconds()
		if required == 0 || (required > afterFaults) != hasRegions {
			t.Errorf("%s: the run must replay %v of its log, and %v of its time follows the faults", w.Name, required, afterFaults)
		}
		s.Nemeses = []string{"kill-leader+snapshot-storm"}
		if err := s.Validate(); (err != nil) != hasRegions {
			t.Errorf("%s with snapshot-storm: Validate = %v", w.Name, err)
		}
	}
}
