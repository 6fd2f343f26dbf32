package overload

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/edge"
)

const (
	// lockTTL is shorter than the SDK's default, so that a short flood can outlast it.
	lockTTL = 6 * time.Second
	// leaseRate is how many requests per second the holder of the lease makes.
	leaseRate = 20
	// lightRate is how many strict checks per second the light caller sends in each of its two ways.
	// It is low because each of them may need a log entry of its own, which costs a throttled leader
	// as much as dozens of checks in a batch.
	lightRate = 3
	// warmUp is how long the bystanders work before a flood, so that the leased key is a busy one and
	// all connections are open.
	warmUp = 2 * time.Second
)

// bystanders are the callers that a flood must not harm. Their certificates and policies differ
// from the flooder's, and each has its own edge or connections.
type bystanders struct {
	key    string // under all of their policies
	edges  edges
	lock   *edge.Permit
	share  edge.Slot
	leased edges
	sdk    edges
	unary  client
}

// startBystanders acquires a lock, a slot from a share, and a lease, all for the given key. They last
// until the process exits. ctx bounds only the start.
func startBystanders(ctx context.Context, c *dialer, key string) (_ *bystanders, err error) {
	b := &bystanders{key: key}
	for _, caller := range []string{holderName, holderName, holderName, lightName} {
		e, err := c.openEdge(ctx, caller)
		if err != nil {
			return nil, err
		}
		b.edges = append(b.edges, e)
	}
	b.leased, b.sdk = b.edges[2:3], b.edges[3:4]
	b.unary, err = c.connect(ctx, lightName, nodeCount)
	if err != nil {
		return nil, err
	}
	semaphore, err := b.edges[0].Semaphore(lockPolicy, edge.SemaphoreOptions{TTL: lockTTL})
	if err != nil {
		return nil, err
	}
	b.lock, err = semaphore.Acquire(ctx, key, 1)
	if err != nil {
		return nil, fmt.Errorf("acquire the lock: %w", err)
	}
	limiter, err := b.edges[1].ConcurrencyLimiter(sharePolicy, edge.ConcurrencyOptions{Mode: edge.Shares})
	if err != nil {
		return nil, err
	}
	b.share, err = limiter.AcquireKey(ctx, key, 1)
	if err != nil {
		return nil, fmt.Errorf("acquire a share: %w", err)
	}
	if leased := b.work(ctx, warmUp).Leased; leased.AllowedPart < 1 {
		return nil, fmt.Errorf("requests under the leased policy failed before the flood: %s", leased.Details)
	}
	return b, nil
}

// A bystanderReport is what the bystanders have observed during a flood.
type bystanderReport struct {
	Leased, SDK, Unary service
	// LockLoss and ShareLoss say why the lock and the share were lost. They are empty if there was no loss.
	LockLoss, ShareLoss string
}

// A service summarizes the requests of one bystander.
type service struct {
	// AllowedPart is the part of the requests that were allowed, from 0 to 1. No limit is reached.
	AllowedPart float64
	Details     string
}

// work sends the bystanders' requests for the duration d.
func (b *bystanders) work(ctx context.Context, d time.Duration) (r bystanderReport) {
	send := func(check checkFunc, policy string, rate float64) service {
		t := openLoop(ctx, rate, d, func(ctx context.Context, n int) outcome { return check(ctx, n, policy, b.key) })
		return service{AllowedPart: float64(t.outcomes[allowed]) / float64(max(1, t.calls)), Details: t.details()}
	}
	var wg sync.WaitGroup
	wg.Go(func() { r.Leased = send(b.leased.check, leasePolicy, leaseRate) })
	wg.Go(func() { r.SDK = send(b.sdk.check, lightPolicy, lightRate) })
	wg.Go(func() { r.Unary = send(b.unary.check, lightPolicy, lightRate) })
	wg.Wait()
	return r
}

// lossOf returns why the context of a lock or a slot has ended, or "" if it has not.
func lossOf(ctx context.Context) string {
	if err := context.Cause(ctx); err != nil {
		return err.Error()
	}
	return ""
}
