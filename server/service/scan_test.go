package service

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

func asCaller(ctx context.Context, name string) context.Context {
	return incoming.WithCaller(ctx, &incoming.Caller{Identity: access.Identity{Name: name}, Via: incoming.ByToken})
}

// scanFor runs a scan that needs the processor for the given virtual time, and returns how long it took.
func scanFor(ctx context.Context, lane *scanLane, work time.Duration) (time.Duration, error) {
	begin := time.Now()
	scan := func(checkpoint func() error) error {
		for range work / scanSlice {
			time.Sleep(scanSlice)
			if err := checkpoint(); err != nil {
				return err
			}
		}
		return nil
	}
	err := lane.withOpenScan(ctx, func() error { return lane.takeTurns(ctx, scan) })
	return time.Since(begin), err
}

// One caller's many long scans take half of the processor from another caller's scan, and nothing from the preview of a
// change, during which they are suspended. They end when their caller leaves.
func TestScansShareTheProcessor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const work, turn = 100 * scanSlice, scanSlice + scanPause
		s := newScanner(nil, nil)
		flood, leave := context.WithCancel(asCaller(t.Context(), "board"))
		var flooding sync.WaitGroup
		for range 16 {
			flooding.Go(func() {
				if _, err := scanFor(flood, s.reads, time.Hour); !errors.Is(err, context.Canceled) {
					t.Errorf("a scan of the flood has returned %v", err)
				}
			})
		}
		time.Sleep(time.Second)
		helpdesk := asCaller(t.Context(), "helpdesk")
		if took, err := scanFor(helpdesk, s.reads, work); err != nil || took < 199*turn || took > 202*turn {
			t.Errorf("another caller's scan of 100 slices took %v turns: %v", int(took/turn), err)
		}
		flooding.Go(func() {
			if took, err := scanFor(helpdesk, s.reads, 2*scanSlice); err != nil || took < 100*turn {
				t.Errorf("a read took %v turns while a change was previewed for 100: %v", int(took/turn), err)
			}
		})
		if took, err := scanFor(asCaller(t.Context(), "ops"), s.changes, work); err != nil || took != 100*turn {
			t.Errorf("a preview of 100 slices took %v turns: %v", int(took/turn), err)
		}
		time.Sleep(time.Second)
		left := time.Now()
		leave()
		flooding.Wait()
		took := time.Since(left)
		if took > turn || len(s.reads.callers) > 0 || !s.reads.open.TryAcquire(maxOpenScans) || !s.reads.turn.TryAcquire(1) {
			t.Errorf("%v after the caller has left, the lane is %+v", took, s.reads)
		}
	})
}

func TestOpenScansAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		lane, finish := newScanLane(nil), make(chan struct{})
		opened := make(chan struct{}, 2*maxOpenScans)
		for i := range cap(opened) {
			go lane.withOpenScan(asCaller(t.Context(), fmt.Sprint(i)), func() error { opened <- struct{}{}; <-finish; return nil })
		}
		synctest.Wait()
		atOnce := len(opened)
		close(finish)
		synctest.Wait()
		if atOnce != maxOpenScans || len(opened) != cap(opened) {
			t.Errorf("%d scans were open at once, and %d in all", atOnce, len(opened))
		}
	})
}
