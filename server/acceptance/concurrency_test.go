//go:build slow

package acceptance

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// A change of a key's concurrency limit reaches the concurrency limiters and semaphores of the root
// and of a region well within a heartbeat interval, and never ends work that is in progress.
func TestConcurrencyLimitOfOneKey(t *testing.T) {
	const policies = `
version: 2
policies:
  shares: {concurrency: {limit: 2, perKey: true, heartbeat: 5s}}
  queued: {concurrency: {limit: 2, perKey: true}}
`
	const soon = 300 * time.Millisecond
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, policies)
		keys, ctx := root.NewEdge().Keys(), t.Context()
		must := func(err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		for key, e := range map[string]*edge.Edge{"root": root.NewEdge(), "region": root.NewRegion("eu").NewEdge()} {
			limiter, err := e.ConcurrencyLimiter("shares", edge.ConcurrencyOptions{Mode: edge.Shares, MaxWaiting: 10})
			must(err)
			semaphore, err := e.Semaphore("queued", edge.SemaphoreOptions{})
			must(err)
			for name, acquire := range map[string]func(n int64) (alive func() error, err error){
				"shares": func(n int64) (func() error, error) {
					slot, err := limiter.AcquireKey(ctx, key, n)
					if err != nil {
						return nil, err
					}
					t.Cleanup(func() { slot.Release(edge.OK) })
					return slot.Context().Err, nil
				},
				"queued": func(n int64) (func() error, error) {
					permit, err := semaphore.Acquire(ctx, key, n)
					if err != nil {
						return nil, err
					}
					t.Cleanup(permit.Release)
					return permit.Context().Err, nil
				},
			} {
				// waitFor starts a request that has to wait, makes a change, and returns the
				// request's result.
				waitFor := func(change func() error) error {
					t.Helper()
					done := make(chan error, 1)
					go func() {
						_, err := acquire(1)
						done <- err
					}()
					time.Sleep(soon)
					if len(done) > 0 {
						t.Fatalf("%s, %s: a request beyond the limit did not wait: %v", key, name, <-done)
					}
					must(change())
					time.Sleep(soon)
					if len(done) == 0 {
						t.Fatalf("%s, %s: the request still waits after the change", key, name)
					}
					return <-done
				}
				setLimit := func(limit int64) error { return keys.Set(ctx, name, key, edge.KeyRecord{Limit: limit}) }
				alive, err := acquire(2)
				must(err)
				must(waitFor(func() error { return setLimit(8) }))
				_, err = acquire(5) // more than the policy's own limit
				must(err)

				must(setLimit(3))
				if err := waitFor(func() error { return keys.Block(ctx, name, key, 0) }); !errors.Is(err, edge.ErrBlocked) {
					t.Errorf("%s, %s: the waiting request of a blocked key: %v", key, name, err)
				}
				time.Sleep(20 * time.Second)
				if _, err := acquire(1); !errors.Is(err, edge.ErrBlocked) || alive() != nil {
					t.Errorf("%s, %s: a new request of a blocked key: %v; the work in progress: %v", key, name, err, alive())
				}
				must(keys.Unblock(ctx, name, key))
				time.Sleep(soon)
				must(waitFor(func() error { return setLimit(9) }))
			}
		}
	})
}
