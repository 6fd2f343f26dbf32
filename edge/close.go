package edge

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"
)

// Close ends the edge. It admits nothing more, reports the final totals and
// pending tokens of meters, returns unspent credits, and ends all
// goroutines. It takes at most CloseTimeout. An error says what could not be
// returned: nobody can use that until its windows end. A second call returns
// the same result.
//
// Calls of Acquire fail with ErrClosed and leave their queues. The contexts of slots and permits end at
// once. Close waits for half of CloseTimeout for the work to stop and release them. A share or a permit
// that is still in use after that is not given back: it is no longer renewed, and expires.
func (e *Edge) Close() error {
	e.closeOnce.Do(func() { e.closeErr = e.shutdown(true) })
	return e.closeErr
}

// Abandon ends the edge at once and returns nothing, as in a crash. Nobody can
// use its credits until their windows end.
func (e *Edge) Abandon() {
	e.closeOnce.Do(func() { e.closeErr = e.shutdown(false) })
}

// shutdown ends the edge. With returnSurplus it returns credits if the coordinator
// answers.
func (e *Edge) shutdown(graceful bool) error {
	e.halt(ErrClosed)
	e.cancel()
	e.goroutines.Wait()
	e.endGuards()
	tickets := e.tickets.close()
	var errs []error
	ctx, cancel := context.WithTimeout(context.Background(), e.cfg.CloseTimeout)
	defer cancel()
	if graceful {
		half, cancel := context.WithTimeout(ctx, e.cfg.CloseTimeout/2)
		defer cancel()
		awaitRemoval(half, tickets)
		e.drainGuards(half)
		errs = append(errs, e.flushMeters(ctx))
	}
	if graceful && e.replacedUntil.Load() == 0 {
		errs = append(errs, e.returnAll(ctx))
	} else {
		e.stopLeases()
	}
	if graceful { // The connections must outlive the ReleaseTicket requests that are under way.
		awaitRemoval(ctx, slices.DeleteFunc(tickets, func(t *ticket) bool { return t.inUse.Load() }))
	}
	e.unregisterMetrics()
	if e.nodes != nil {
		errs = append(errs, e.nodes.close())
	}
	return errors.Join(errs...)
}

// finalRounds bounds how often giveUp visits all keys. A second time may be
// needed, because an answer may bring credits for which an earlier exchange had
// asked.
const finalRounds = 3

// returnAll returns all credits.
func (e *Edge) returnAll(ctx context.Context) error {
	var last error
	for range finalRounds {
		if e.stopLeases() == 0 && !e.reports.hasDue() {
			e.flushTraffic(ctx)
			return nil
		}
		for {
			asked, err := e.attempt(ctx)
			if err != nil {
				last = err
				select {
				case <-time.After(e.backoff()):
				case <-ctx.Done():
				}
			} else if !asked {
				break
			}
			if ctx.Err() != nil {
				return fmt.Errorf("return unspent credits of %d keys: %w", e.stopLeases(), errors.Join(ctx.Err(), last))
			}
		}
	}
	return nil
}

// flushTraffic reports traffic that was in no exchange yet. It tries only once, since
// nothing depends on it.
func (e *Edge) flushTraffic(ctx context.Context) {
	e.mu.Lock()
	e.forceExchange = !e.noTraffic && len(e.trafficKeys) > 0
	e.mu.Unlock()
	_, _ = e.attempt(ctx) // none if there is nothing to tell
}

// stopLeases takes back all unspent credits, so that nothing is admitted any
// more. It queues the keys with totals that the cluster does not know, and
// returns their number.
func (e *Edge) stopLeases() int {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.closing, e.forceExchange = true, false
	now := e.now()
	e.pending, e.piggybackKeys = e.queue.drain(e.pending)[:0:0], nil
	e.due.Clear()
	e.postponed, e.parked = nil, parkedKeys{}
	e.eachKey(func(k *Key) {
		k.missed.Store(0)
		l := k.lease.Load()
		if l != nil {
			l.Stop()
			e.tally(k)
		}
		k.state.Store(stateHeld)
		if k.outcomeUnknown || now < k.windowEndAt && l.Holding().HasUnreported(k.acked) {
			e.queueReport(k, true)
		} else if l == nil {
			k.state.Store(stateClean)
		}
	})
	return len(e.pending)
}

// flushMeters sends the pending tokens of all meters.
func (e *Edge) flushMeters(ctx context.Context) error {
	e.tablesMu.Lock()
	meters := slices.Collect(maps.Values(e.meters))
	e.tablesMu.Unlock()
	var errs []error
	for _, m := range meters {
		errs = append(errs, m.Flush(ctx))
	}
	return errors.Join(errs...)
}
