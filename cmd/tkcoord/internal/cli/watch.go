package cli

import (
	"context"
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
