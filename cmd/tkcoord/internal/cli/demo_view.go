package cli

import (
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/policy"
)

// A frame is a sample of the demo's counters. The live view shows the rates between two frames.
type frame struct {
	at                          time.Time
	admitted, denied, exchanges int64
}

// show displays the live view until ctx is done. It redraws a screen if out is a terminal, and
// otherwise prints one line per second.
func (d *demo) show(ctx context.Context, out io.Writer) {
	live := isTerminal(out)
	every := time.Second
	if live {
		every = 500 * time.Millisecond
		fmt.Fprint(out, clearScreen)
	}
	t := time.NewTicker(every)
	defer t.Stop()
	begin, last := time.Now(), d.frame()
	for {
		select {
		case <-ctx.Done():
			d.printSummary(out, time.Since(begin))
			return
		case <-t.C:
		}
		now := d.frame()
		if live {
			fmt.Fprint(out, redraw(d.screen(last, now)))
		} else {
			d.printLine(out, last, now, time.Since(begin))
		}
		last = now
	}
}

const clearScreen = "\x1b[H\x1b[2J"

// redraw returns screen with the escape sequences that write it over the previous screen. Clearing
// the terminal first would flicker.
func redraw(screen string) string {
	return "\x1b[H" + strings.ReplaceAll(screen, "\n", "\x1b[K\n") + "\x1b[J"
}

func isTerminal(w io.Writer) bool {
	f, ok := w.(*os.File)
	if !ok {
		return false
	}
	st, err := f.Stat()
	return err == nil && st.Mode()&os.ModeCharDevice != 0
}

func (d *demo) frame() frame {
	f := frame{at: time.Now(), admitted: d.tally.admitted.Load(), denied: d.tally.denied.Load()}
	for _, e := range d.edges {
		f.exchanges += int64(e.Stats().Exchanges)
	}
	return f
}

func (d *demo) leaderAndTerm() (id string, term uint64) {
	id = "none"
	if m := d.cluster.leader(); m != nil {
		id = m.id
	}
	for _, m := range d.cluster.members {
		m.mu.Lock()
		term = max(term, m.server.Node().Status().Term)
		m.mu.Unlock()
	}
	return id, term
}

func rates(a, b frame) (admitted, denied, exchanges, perExchange float64) {
	s := b.at.Sub(a.at).Seconds()
	admitted, denied, exchanges = float64(b.admitted-a.admitted)/s, float64(b.denied-a.denied)/s, float64(b.exchanges-a.exchanges)/s
	if exchanges > 0 {
		perExchange = admitted / exchanges
	}
	return admitted, denied, exchanges, perExchange
}

func (d *demo) printLine(w io.Writer, a, b frame, since time.Duration) {
	adm, den, exch, per := rates(a, b)
	leader, term := d.leaderAndTerm()
	worst, full := d.tally.overshoot()
	fmt.Fprintf(w, "%4.0fs  admitted %8.0f/s  denied %7.0f/s  exchanges %6.0f/s  admissions/exchange %7.1f  leader %-4s term %-4d "+
		"kills %-3d limit reached %-4d worst Δ %d  denied without coordinator %d\n",
		since.Seconds(), adm, den, exch, per, leader, term, d.kills.Load(), full, worst, d.tally.deniedUnavailable.Load())
}

// Dimensions of the live view, chosen to fit a terminal of 24 lines and 80 columns.
const (
	demoKeys     = 10
	demoBarWidth = 46 // columns of a full bar
)

// screen renders the interval between frames a and b in 21 lines of at most 79 columns.
func (d *demo) screen(a, b frame) string {
	var s strings.Builder
	row := func(format string, args ...any) { fmt.Fprintf(&s, format+"\n", args...) }
	adm, den, exch, per := rates(a, b)
	row("%s at %s, policy %s: %d per %s and key", pluralize(len(d.edges), "edge"), pluralize(len(d.cluster.members), "node"),
		d.policy.Name, d.policy.Limit, policy.DescribePeriod(&d.policy))
	row("")
	row("%-12s admitted in this window, a full bar is the limit", "KEY")
	keys := d.tally.topKeys(demoKeys)
	for i := range demoKeys {
		if i >= len(keys) {
			row("")
			continue
		}
		k := keys[i]
		bar := int(min(demoBarWidth, k.admitted*demoBarWidth/d.tally.limit))
		row("%-12s %s%s %d", k.key, strings.Repeat("#", bar), strings.Repeat(".", demoBarWidth-bar), k.admitted)
	}
	row("")
	leader, term := d.leaderAndTerm()
	worst, full := d.tally.overshoot()
	row("requests/s   %-9.0f admitted %-9.0f denied %.0f", adm+den, adm, den)
	row("exchanges/s  %-9.0f with %.0f admissions each", exch, per)
	row("leader       %-9s killed %-11d term %d (one per election)", leader, d.kills.Load(), term)
	row("limit        reached %s by a key in a window; exceeded by Δ = %d", pluralize(full, "time"), worst)
	row("no leader    %d denied because the cluster was unavailable", d.tally.deniedUnavailable.Load())
	row("")
	row("console %s/", d.cluster.apiURL())
	row("Ctrl-C stops it")
	return s.String()
}

func (d *demo) printSummary(w io.Writer, took time.Duration) {
	f := d.frame()
	per := 0.0
	if f.exchanges > 0 {
		per = float64(f.admitted) / float64(f.exchanges)
	}
	worst, full := d.tally.overshoot()
	fmt.Fprintf(w, "\nin %.0f s: admitted %d, denied %d (%d of them without a coordinator),\n%d exchanges with %.1f admissions each, "+
		"leader killed %d times,\nlimit reached %d times, worst Δ %d\n",
		took.Seconds(), f.admitted, f.denied, d.tally.deniedUnavailable.Load(), f.exchanges, per, d.kills.Load(), full, worst)
}
