package transport

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// An entry waits for the callers that the previous one has answered, but only if they are many, and never for long.
func TestGather(t *testing.T) {
	const entryTime, many = 2 * time.Millisecond, MinGatheredCallers
	cfg := DefaultProposerConfig()
	single, batch, renewal := Request{Single: true}, Request{}, Request{HighPriority: true}
	for name, c := range map[string]struct {
		answered []Request
		// The callers of next arrive a microsecond apart, and the last of them must wait for wait.
		next []Request
		wait time.Duration
	}{
		"a lone caller":          {[]Request{single}, []Request{single}, 0},
		"a few callers":          {slices.Repeat([]Request{single}, many-1), []Request{single}, 0},
		"all callers are back":   {slices.Repeat([]Request{single}, many), slices.Repeat([]Request{single}, many), 0},
		"callers have left":      {slices.Repeat([]Request{single}, many), []Request{single}, cfg.MaxGather},
		"a complete batch":       {slices.Repeat([]Request{single}, many), []Request{single, batch}, 0},
		"a renewal":              {slices.Repeat([]Request{single}, many), []Request{single, renewal}, 0},
		"after a batch":          {slices.Repeat([]Request{batch}, many), []Request{single}, 0},
		"an entry that is large": {slices.Repeat([]Request{single}, 1000), slices.Repeat([]Request{single}, 256), 0},
	} {
		t.Run(name, func(t *testing.T) {
			queueing(t, cfg, fixedStamp, func(t *testing.T, p *Proposer, h *heldRaft) {
				var callers sync.WaitGroup
				propose := func(requests []Request, gap time.Duration) {
					for i, r := range requests {
						time.Sleep(min(time.Duration(i), 1) * gap)
						r.Command = session(fmt.Sprint("e", i))
						callers.Go(func() { p.ProposeAll(t.Context(), []Request{r}, 0) })
						synctest.Wait()
					}
				}
				propose(c.answered, 0)
				h.release(0)
				time.Sleep(entryTime)
				if got := p.commitDelay(); got != entryTime {
					t.Errorf("commitDelay = %v, want %v", got, entryTime)
				}
				h.release(1)
				callers.Wait()
				propose(c.next, time.Microsecond)
				if c.wait > 0 {
					time.Sleep(c.wait - time.Microsecond)
					if len(h.seen()) != 2 || p.commitDelay() != 0 {
						t.Fatalf("the entry did not wait for %v", c.wait)
					}
					time.Sleep(time.Microsecond)
					synctest.Wait()
				}
				if entries := h.seen(); len(entries) != 3 || len(entries[2].Commands) != len(c.next) {
					t.Fatalf("%d entries, the last with %d commands; want a third one with %d",
						len(entries), len(entries[len(entries)-1].Commands), len(c.next))
				}
			})
		})
	}
}

// Commands that may linger are proposed together with a command that may not, or when the earliest
// linger deadline passes, or at the next tick.
func TestLinger(t *testing.T) {
	queueing(t, DefaultProposerConfig(), fixedStamp, func(t *testing.T, p *Proposer, h *heldRaft) {
		h.release(0)
		var wait sync.WaitGroup
		propose := func(edge string, linger, waits time.Duration) {
			wait.Go(func() {
				r := p.ProposeAll(t.Context(), requestsFor(session(edge)), linger)[0]
				if r.Err != nil || r.Applied.Waited != waits {
					t.Errorf("%s: waited %v, %v, want %v", edge, r.Applied.Waited, r.Err, waits)
				}
			})
			synctest.Wait()
		}
		goes := func(when string, commands int) {
			t.Helper()
			synctest.Wait()
			last := len(h.seen()) - 1
			if n := len(h.seen()[last].Commands); n != commands {
				t.Errorf("%s: an entry with %d commands, want %d", when, n, commands)
			}
			h.release(last)
			synctest.Wait()
		}
		stays := func(when string, entries int) {
			t.Helper()
			synctest.Wait()
			if n := len(h.seen()); n != entries {
				t.Fatalf("%s: %d entries, want %d", when, n, entries)
			}
		}
		propose("a", 100*time.Millisecond, 30*time.Millisecond)
		time.Sleep(30 * time.Millisecond)
		stays("nobody needs an answer", 1)
		propose("now", 0, 0)
		goes("somebody does", 2)

		propose("b", 100*time.Millisecond, 60*time.Millisecond)
		time.Sleep(10 * time.Millisecond)
		propose("c", 50*time.Millisecond, 50*time.Millisecond)
		time.Sleep(49 * time.Millisecond)
		stays("a little later", 2)
		time.Sleep(time.Millisecond)
		goes("c has waited for long enough", 2)

		propose("d", 2*time.Hour, time.Hour)
		time.Sleep(time.Hour)
		p.tick()
		goes("the clock needs an entry", 1)
		wait.Wait()
		stays("in the end", 4)
	})
}
