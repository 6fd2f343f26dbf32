package cli

import (
	"context"
	"io"
	"os"
	"strings"
	"time"
)

const watchUsage = "redraw every second until Ctrl-C; with -o json, print one document per second"

// showEachSecond prints the result of fetch, as text or as JSON. If watch is set, it repeats that
// every second until ctx is done.
func (a *cli) showEachSecond(ctx context.Context, watch bool, fetch func() (text string, report any, err error)) error {
	screen := watch && a.opts.output != formatJSON && isTerminal(a.stdout)
	if screen {
		if err := a.print(clearScreen); err != nil {
			return err
		}
	}
	t := time.NewTicker(time.Second)
	defer t.Stop()
	for {
		text, report, err := fetch()
		switch {
		case ctx.Err() != nil && watch:
			return nil
		case err != nil:
			return err
		case a.opts.output == formatJSON:
			err = writeJSON(a.stdout, report)
		case screen:
			err = a.print("%s", redraw(clip(text, terminalSize(a.stdout))))
		default:
			err = a.print("%s", text)
		}
		if err != nil || !watch {
			return err
		}
		select {
		case <-ctx.Done():
			return nil
		case <-t.C:
		}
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
