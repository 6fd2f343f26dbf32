package edge

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"
)

// Close shuts the edge down. It stops admitting requests, reports the final totals and the pending
// tokens of meters, returns unspent credits, finishes its undos, and stops all goroutines. It waits for the cluster for
// at most Config.CloseTimeout. An error describes what could not be reported, undone or returned; no
// process can use such credits until their windows end. An edge that is in the state [ErrReplaced]
// returns no credits or shares, and reports no error for that. Later calls return the same result.
//
// Calls of Acquire that are waiting fail with [ErrClosed] and leave their queues. The contexts of
// all slots and permits are canceled immediately, and Close waits for up to half of CloseTimeout
// for their holders to release them. A share or permit that is still in use after that is not
// returned: it is no longer renewed, and expires.
func (e *Edge) Close() error {
	e.closeOnce.Do(func() { e.closeErr = e.shutdown(true) })
	return e.closeErr
}

// Abandon shuts the edge down immediately without returning anything to the cluster, as if the
// process had crashed. No process can use the edge's unspent credits until their windows end.
func (e *Edge) Abandon() {
	e.closeOnce.Do(func() { e.closeErr = e.shutdown(false) })
}

// shutdown implements Close and Abandon. If graceful is true, it tries to return credits, shares
// and permits to the cluster.
func (e *Edge) shutdown(graceful bool) error {
	e.halt(ErrClosed)
	e.cancel()
	e.goroutines.Wait()
	e.endConcurrencyLimiters()
	tickets := e.tickets.close()
	var errs []error
	ctx, cancel := context.WithTimeout(context.Background(), e.cfg.CloseTimeout)
	defer cancel()
	if graceful {
		half, cancel := context.WithTimeout(ctx, e.cfg.CloseTimeout/2)
		defer cancel()
		awaitRemoval(half, tickets)
		e.drainConcurrencyLimiters(half)
		errs = append(errs, e.flushMeters(ctx))
	}
	if graceful && e.replacedUntil.Load() == 0 {
		errs = append(errs, e.returnAll(ctx))
	} else {
		e.stopLeases()
	}
	if graceful { // The connections must stay open until the ReleaseTicket requests in flight have finished.
		awaitRemoval(ctx, slices.DeleteFunc(tickets, func(t *ticket) bool { return t.inUse.Load() }))
	}
	errs = append(errs, e.endRequests(ctx, graceful))
	e.unregisterMetrics()
	if e.nodes != nil {
		errs = append(errs, e.nodes.close())
	}
	return errors.Join(errs...)
}

// endRequests fails the requests that wait for the cluster. If graceful is true, it then finishes their undos and all earlier ones, until
// ctx ends.
func (e *Edge) endRequests(ctx context.Context, graceful bool) error {
	if e.decider == nil {
		return nil
	}
	e.decider.close()
	if !graceful {
		e.undoer.abandon()
		return nil
	}
	err := e.undoer.close(ctx)
	e.decider.endSequences(ctx)
	return err
}

// finalRounds bounds how often returnAll visits all keys. A second round is needed if a response
// brings credits that an earlier exchange had requested.
const finalRounds = 3

// returnAll returns all unspent credits and idle shares to the cluster. It retries failed exchanges
// until ctx ends.
func (e *Edge) returnAll(ctx context.Context) error {
	var lastErr error
	for range finalRounds {
		if e.stopLeases() == 0 && !e.reports.hasDue() {
			e.flushTraffic(ctx)
			return nil
		}
		for {
			attempted, err := e.attempt(ctx)
			if err != nil {
				lastErr = err
				select {
				case <-time.After(e.backoff()):
				case <-ctx.Done():
				}
			} else if !attempted {
				break
			}
			if ctx.Err() != nil {
				return fmt.Errorf("return unspent credits of %d keys: %w", e.stopLeases(), errors.Join(ctx.Err(), lastErr))
			}
		}
	}
	return nil
}

// flushTraffic reports the admission and denial counts that no exchange has carried yet. It makes
// only one attempt, because the counts are used only for metrics.
func (e *Edge) flushTraffic(ctx context.Context) {
	e.mu.Lock()
	e.forceExchange = !e.noTraffic && len(e.trafficKeys) > 0
	e.mu.Unlock()
	_, _ = e.attempt(ctx) // attempt sends nothing if there is no traffic to report.
}

// stopLeases stops all leases, so that no more requests are admitted from them. It queues the keys
// for which the cluster may still have an account of this holder, and returns how many there are.
func (e *Edge) stopLeases() int {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.closing, e.forceExchange = true, false
	now := e.now()
	// Empty all queues. The loop below queues the keys that have something to report.
	e.pending, e.piggybackKeys = e.queue.drain(e.pending)[:0:0], nil
	e.due.Clear()
	e.postponed = nil
	e.eachKey(func(k *Key) {
		k.missed.Store(0)
		l := k.lease.Load()
		if l != nil {
			l.Stop()
			e.tally(k)
		}
		k.state.Store(stateHeld)
		needsReport := now < k.windowEndAt || k.owesFinalReport(now)
		mustLeave := l != nil && !k.left && needsReport
		if k.outcomeUnknown || mustLeave {
			e.requeue(k)
		} else if l == nil {
			k.state.Store(stateClean)
		}
	})
	return len(e.pending)
}

// flushMeters sends the pending tokens of all meters to the cluster.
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
