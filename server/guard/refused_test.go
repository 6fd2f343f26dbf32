package guard

import (
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/methods"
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
		var counts []int64
		for _, r := range g.Refusals() {
			counts = append(counts, r.Calls)
			if !strings.Contains(r.Reason, "; correct the name") || strings.HasPrefix(r.Reason, otherTextsPrefix) != (r.Calls > 1) {
				t.Errorf("got %d calls with the text %q, want a remedy, and no count under another call's text", r.Calls, r.Reason)
			}
		}
		if want := []int64{calls - 4, 1, 1, 1, 1, 1}; !slices.Equal(counts, want) {
			t.Errorf("got the counts %v, want %v", counts, want)
		}
		if got, want := strings.Count(log.String(), "\n"), 1+maxTextsOfKind+2; got != want {
			t.Errorf("got %d lines in the log, want %d", got, want)
		}

		time.Sleep(RecentRefusal + time.Second)
		g.noteMistake(callerNamed("quiet"), mistake{cause: reason.UnknownPlan, text: "one mistake"})
		g.noteMistake(callerNamed("loud"), mistake{cause: reason.UnknownPolicy, text: "a new mistake"})
		recent := g.RefusalsOfApplications()
		if len(recent) != 2 || recent[0].Calls+recent[1].Calls != 2 || !strings.HasPrefix(recent[0].Reason, "a new mistake") {
			t.Errorf("after a pause, got %v, want two entries with one call each", recent)
		}
	})
}

func TestStrangersShareTheirEntries(t *testing.T) {
	g := &Guard{refusals: newRefusals(func(string, bool) {}, slog.New(slog.DiscardHandler))}
	for method := range methods.All() {
		g.refusals.recordForbidden(new(incoming.Caller), method, "no token for "+method, true)
	}
	if n, most := len(g.Refusals()), maxTextsOfKind+2; n > most { // One is for the other texts, and one for Envoy.
		t.Errorf("got %d entries, want at most %d", n, most)
	}
}
