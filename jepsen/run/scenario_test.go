package run

import (
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/workload"
)

// A run must not require more of its log than its faults leave, and a run with regions must keep all entries.
func TestRequiredPartOfLog(t *testing.T) {
	for _, w := range workload.Workloads() {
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

// A scenario beside others may send too little traffic to use up a budget. All other runs require a recall.
func TestRecallsAreRequiredUnlessMachineIsShared(t *testing.T) {
	s := DefaultScenario()
	s.Untimed = true
	w, err := workload.Find(s.Workload)
	if err != nil {
		t.Fatal(err)
	}
	if got := s.needs(w).Recalls; got == 0 {
		t.Error("a scenario that runs alone requires no recalls")
	}
	s.SharesMachine = true
	if got := s.needs(w); got.Recalls != 0 || got.Admissions == 0 {
		t.Errorf("a scenario beside others requires %d recalls and %d admissions, want only admissions", got.Recalls, got.Admissions)
	}
}
