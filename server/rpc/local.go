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
	// sequentialCheckTime is how long checkOnTier checks the keys of a batch one at a time. That is
	// enough for thousands of keys if the node holds credits for them. If it takes longer, some key
	// had to wait for the log, and the remaining keys are checked concurrently.
	sequentialCheckTime = time.Millisecond
	// maxConcurrentChecks bounds how many keys of a batch are checked concurrently. Concurrent
	// checks share log entries, so 4096 keys without credits take the time of 16 entries instead of
	// 4096.
	maxConcurrentChecks = 256
)

// checkOnTier decides a check for each key on this node's tier. Duplicate keys are charged in
// order. checkOnTier stops at the first error, and keys that were already charged stay charged.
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

// checkConcurrently calls check for each index of keys[from:], with up to maxConcurrentChecks calls
// at a time. Duplicate keys are checked sequentially, in order.
func checkConcurrently(ctx context.Context, keys []string, from int, check func(ctx context.Context, i int) error) error {
	// nextSame[i] is the next index with the same key as i, or 0 if there is none.
	nextSame := make([]int, len(keys))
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
			break // A check has failed, or ctx has ended.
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
