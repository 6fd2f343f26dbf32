package rpc

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/policy"
	"golang.org/x/sync/errgroup"
)

const (
	// sequentialCheckTime is for how long the keys of a batch are checked one after the other. With
	// credits in hand that is enough for thousands. If it takes longer, some key had to
	// wait for the log, and the other keys are checked at the same time.
	sequentialCheckTime = time.Millisecond
	// maxConcurrentChecks bounds how many keys are checked at the same time. They share log
	// entries, so 4096 keys without credits take the time of 16 entries, not of
	// 4096.
	maxConcurrentChecks = 256
)

// checkOnTier checks keys at this node. Equal keys are charged in their order. It
// stops at the first error; keys that were charged before stay charged.
func checkOnTier(ctx context.Context, tier localTier, p *policy.Policy, keys []string, cost int64) ([]*throttlekitv1.Decision, error) {
	all := make([]*throttlekitv1.Decision, len(keys))
	check := func(ctx context.Context, i int) error {
		d, err := tier.Check(ctx, p, keys[i], cost)
		if err == nil {
			all[i] = wire.DecisionToProto(&d)
		}
		return err
	}
	begin := time.Now()
	for i := range keys {
		if i > 0 && time.Since(begin) > sequentialCheckTime {
			return all, checkConcurrently(ctx, keys, i, check)
		}
		if err := check(ctx, i); err != nil {
			return nil, err
		}
	}
	return all, nil
}

// checkConcurrently checks the keys from index from on, maxConcurrentChecks of them at a time. Equal
// keys are checked one after the other.
func checkConcurrently(ctx context.Context, keys []string, from int, check func(ctx context.Context, i int) error) error {
	nextSame := make([]int, len(keys)) // the next place of the same key, 0 if there is none
	last := make(map[string]int, len(keys)-from)
	first := make([]int, 0, len(keys)-from)
	for i := from; i < len(keys); i++ {
		if before, ok := last[keys[i]]; ok {
			nextSame[before] = i
		} else {
			first = append(first, i)
		}
		last[keys[i]] = i
	}
	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(maxConcurrentChecks)
	for _, i := range first {
		if groupCtx.Err() != nil {
			break // there is an error, or nobody waits any more
		}
		group.Go(func() error {
			for {
				if err := check(groupCtx, i); err != nil {
					return err
				}
				i = nextSame[i]
				if i == 0 {
					return nil
				}
			}
		})
	}
	if err := group.Wait(); err != nil {
		return err
	}
	return context.Cause(ctx)
}
