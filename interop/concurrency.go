package main

import (
	"bytes"
	"context"
	"fmt"
	"sync"
	"time"

	sdk "github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// The policy on which the Python client and concurrency limiters of the Go SDK draw together.
const besidePolicy, besideLimit = "beside-limiters", 9

// A flight is when somebody had a request in flight.
type flight struct{ first, last history.Time }

// besideLimiters has the Python client hold slots with its heartbeat, while two concurrency limiters want all of the same limit.
func (r *round) besideLimiters(ctx context.Context) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	var mu sync.Mutex // guards flights
	var flights []flight
	var callers sync.WaitGroup
	for range 2 {
		cfg := sdk.DefaultConfig()
		cfg.Addresses = r.cluster.Addresses()
		e, err := sdk.Open(ctx, cfg)
		if err != nil {
			return err
		}
		defer e.Close()
		l, err := e.ConcurrencyLimiter(besidePolicy, sdk.ConcurrencyOptions{MaxWaiting: besideLimit})
		if err != nil {
			return err
		}
		for caller := range uint64(besideLimit) {
			callers.Go(func() {
				random := testenv.Rand(caller)
				for s, err := l.Acquire(ctx, 1); err == nil; s, err = l.Acquire(ctx, 1) {
					first := history.Now()
					time.Sleep(time.Duration(random.IntN(100)) * time.Millisecond)
					mu.Lock()
					flights = append(flights, flight{first, history.Now()})
					mu.Unlock()
					s.Release(sdk.OK)
					if ctx.Err() != nil {
						return
					}
				}
			})
		}
	}
	out, err := output(command(ctx, "interop/python", r.tools.python, "holders.py", r.cluster.Nodes[0].GRPC, besidePolicy, "4"))
	stop()
	callers.Wait()
	if err != nil {
		return fmt.Errorf("holders.py: %w", err)
	}
	fromSDK := len(flights)
	for line := range bytes.Lines(out) {
		var s flight
		if _, err := fmt.Sscan(string(line), &s.first, &s.last); err == nil {
			flights = append(flights, s)
		}
	}
	most := mostAtOnce(flights)
	said := fmt.Sprintf("%d slots of throttlekit-py beside %d requests of Go concurrency limiters: at most %d at once of %d",
		len(flights)-fromSDK, fromSDK, most, besideLimit)
	r.note("%s", said)
	if most != besideLimit || fromSDK == 0 || len(flights) == fromSDK {
		r.problems = append(r.problems, said)
	}
	return nil
}

func mostAtOnce(flights []flight) (most int) {
	for _, a := range flights {
		n := 0
		for _, b := range flights {
			if b.first <= a.first && a.first < b.last {
				n++
			}
		}
		most = max(most, n)
	}
	return most
}
