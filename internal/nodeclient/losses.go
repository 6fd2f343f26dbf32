package nodeclient

import (
	"log/slog"
	"sync"
	"time"
)

const (
	// lossesForWarning is the number of lost turns after which a process gets its warning.
	lossesForWarning = 5
	// turnsToRecover is the number of successive turns in time after which the earlier losses are forgotten. A failover or a single
	// stall therefore causes no warning.
	turnsToRecover = 20
	// stallLength is the time within which lost turns count as one, because the same stall has delayed all of them.
	stallLength = 100 * time.Millisecond
)

// LostTurns warns once if a process keeps learning of its turns too late. It is safe for concurrent use.
type LostTurns struct {
	// Log gets the warning, unless it is nil. It must not change after the first use.
	Log *slog.Logger

	mu         sync.Mutex
	lost, kept int
	lostAt     time.Time
	hasWarned  bool
}

func (t *LostTurns) noteKept() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.kept++
	if t.kept >= turnsToRecover {
		t.lost = 0
	}
}

// noteLost counts a turn under a policy that had ended for the time lateness when its response was read.
func (t *LostTurns) noteLost(policy string, lateness time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.kept = 0
	if now := time.Now(); now.Sub(t.lostAt) >= stallLength {
		t.lost, t.lostAt = t.lost+1, now
	}
	if t.lost >= lossesForWarning && !t.hasWarned && t.Log != nil {
		t.hasWarned = true
		t.Log.Warn("this process keeps losing turns, because it reads their responses too late: it may lack processor time, or "+
			"have an unsteady connection. A lost turn goes back to quotas, but lowers the rate of calls",
			"policy", policy, "late_by", lateness.Round(time.Millisecond))
	}
}
