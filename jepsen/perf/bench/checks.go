package bench

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
)

// The policies of the checks, and their callers. The limits are never reached, so that no check is
// answered from a cache of denials. A measurement fails if a check is denied.
const (
	strictPolicy  = "strict"
	strictLimit   = 10_000_000
	strictPeriod  = 365 * 24 * time.Hour // so long that a key's state outlives the gap between its checks
	strictKeys    = 10_000
	leasedPolicy  = "leased"
	leasedKeys    = 200
	defaultPolicy = "default"
	busyKeys      = 200
	busyWarmUp    = 3 * time.Second // The keys have been idle since the previous round, and must get their leases back.
	checkCallers  = 64
	batchCallers  = 16
	keysPerBatch  = 100
)

var checkPolicies = fmt.Sprintf(`  %s: { strategy: gcra, limit: %d, period: %dms, leasing: never }
  %s:
    strategy: fixedWindow
    limit: 9007199254740991
    period: 1h
    leasing: { batch: 10000 }
  %[5]s: { strategy: fixedWindow, limit: %[2]d, period: 1h }
`, strictPolicy, strictLimit, strictPeriod.Milliseconds(), leasedPolicy, defaultPolicy)

// A checkLoad is a set of closed-loop callers that send checks. The callers are spread over all
// nodes, and each uses one node. Every check is allowed.
type checkLoad struct {
	policy  string
	callers int
	keys    int // of each call: above 1 it is CheckMany
	spread  int // keys that callers take in turn
	warm    int // calls of each caller before the measurement
}

var errDenied = errors.New("a check was denied")

// connsPerNode connections to each node are shared by the callers.
const connsPerNode = 2

// connect returns clients whose connections go to the addresses in turn, and a function that closes them.
func connect(addresses []string) (clients []throttlekitv1.RateLimiterClient, closeAll func(), err error) {
	var conns []*grpc.ClientConn
	closeAll = func() {
		for _, conn := range conns {
			_ = conn.Close() // No call is in flight.
		}
	}
	for _, address := range slices.Repeat(addresses, connsPerNode) {
		conn, err := dial(address)
		if err != nil {
			closeAll()
			return nil, nil, err
		}
		conns, clients = append(conns, conn), append(clients, throttlekitv1.NewRateLimiterClient(conn))
	}
	return clients, closeAll, nil
}

// checks measures a load of checks.
func (cl *cluster) checks(ctx context.Context, l checkLoad, duration time.Duration) (sample, error) {
	clients, closeAll, err := connect(cl.Addresses())
	if err != nil {
		return sample{}, err
	}
	defer closeAll()
	call := func(ctx context.Context, caller, n int) error {
		return l.call(ctx, clients[caller%len(clients)], caller*keysPerCaller+n*l.keys)
	}
	// The first calls create the connections, keys and leases.
	if _, err := closedLoop(ctx, l.callers, 0, cl.cpu, func(ctx context.Context, caller, _ int) (err error) {
		for n := 0; n < l.warm && err == nil; n++ {
			err = call(ctx, caller, n)
		}
		return err
	}); err != nil {
		return sample{}, err
	}
	return closedLoop(ctx, l.callers, duration, cl.cpu, call)
}

// checkKey sends one Check, which must be allowed.
func checkKey(ctx context.Context, c throttlekitv1.RateLimiterClient, policy, key string) error {
	res, err := c.Check(ctx, &throttlekitv1.CheckRequest{Policy: policy, Key: key})
	if err == nil && !res.Decision.Allowed {
		return errDenied
	}
	return err
}

func (l checkLoad) call(ctx context.Context, c throttlekitv1.RateLimiterClient, n int) error {
	if l.keys == 1 {
		return checkKey(ctx, c, l.policy, l.key(n))
	}
	req := &throttlekitv1.CheckManyRequest{Policy: l.policy}
	for i := range l.keys {
		req.Keys = append(req.Keys, l.key(n+i))
	}
	res, err := c.CheckMany(ctx, req)
	for _, d := range res.GetDecisions() {
		if !d.Allowed {
			return errDenied
		}
	}
	return err
}

// key is one of the keys that callers take in turn.
func (l checkLoad) key(n int) string { return fmt.Sprintf("tenant-%05d", n%l.spread) }
