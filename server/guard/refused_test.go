package guard

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

func callerNamed(name string) *incoming.Caller {
	return &incoming.Caller{Identity: access.Identity{Name: name}}
}

// The number of recorded refusals is bounded.
func TestRefusalsAreBounded(t *testing.T) {
	g := &Guard{refusals: newRefusals(func(string, bool) {}, slog.New(slog.DiscardHandler))}
	for i := range maxRefusals + 10 {
		g.refusals.recordForbidden(callerNamed(strings.Repeat("x", i)), "m", "", true)
	}
	if n := len(g.Refusals()); n != maxRefusals {
		t.Errorf("%d are remembered", n)
	}
}

// A caller whose errors all differ displaces no other caller and floods no log, and all its calls are counted.
func TestFloodOfInvalidRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		g := &Guard{refusals: newRefusals(nil, slog.New(slog.NewTextHandler(&log, nil)))}
		g.noteMistake(callerNamed("quiet"), mistake{cause: reason.UnknownPlan, text: "one mistake"})
		const calls = 9000 // in 90 seconds
		for i := range calls {
			time.Sleep(10 * time.Millisecond)
			g.noteMistake(callerNamed("loud"), mistake{cause: reason.UnknownPolicy, text: fmt.Sprint(i, strings.Repeat("\xff", 5000))})
		}
		counted := map[string]int64{}
		for _, r := range g.Refusals() {
			counted[r.Name] += r.Calls
			if !strings.Contains(r.Reason, "; correct the name") || len(r.Reason) > 4*maxRefusalText {
				t.Errorf("got the text %q, want a short one with its remedy", r.Reason)
			}
		}
		if counted["quiet"] != 1 || counted["loud"] != calls {
			t.Errorf("got the counts %v, want 1 and %d", counted, calls)
		}
		if got, want := strings.Count(log.String(), "\n"), 1+2*maxTextsOfKind; got != want {
			t.Errorf("got %d lines in the log, want %d", got, want)
		}
		if recent := g.RefusalsOfApplications(time.Now().Add(-time.Minute)); len(recent) != maxTextsOfKind {
			t.Errorf("got %v, want only the entries of the last minute", recent)
		}
	})
}
