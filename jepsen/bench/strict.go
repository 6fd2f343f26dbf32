package bench

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/edge"
)

// The names of the contenders, which are also their rows in the report.
const (
	sdkChecks        = "strict checks, SDK"
	unaryChecks      = "strict checks, unary at all nodes"
	gubernatorChecks = "Gubernator"
	memoryRedis      = "Redis in memory"
	durableRedis     = "durable Redis"
	loneSDK          = "one caller, SDK"
	loneUnary        = "one caller, unary at all nodes"
	otherLoneLeader  = "one caller, other build, unary at the leader"
	otherLoneUnary   = "one caller, other build, unary at all nodes"
	checksOverHTTP   = "strict checks over HTTP"
	checksOverGRPC   = "strict checks over gRPC, unary"

	settledReservations      = "reservations with their settlements"
	checksBesideReservations = "strict checks beside reservations"
)

// strictRatios lists the comparisons. This SDK may not be able to talk to another build, so it is
// compared with the fastest way to call that build through the public contract.
var strictRatios = []struct {
	name, ours, theirs string
	of                 func(*sample) float64
}{
	{"SDK strict checks, against durable Redis", sdkChecks, durableRedis, (*sample).rate},
	{"SDK strict checks, against Redis in memory", sdkChecks, memoryRedis, (*sample).rate},
	{"SDK strict checks, against Gubernator", sdkChecks, gubernatorChecks, (*sample).rate},
	{"unary strict checks, against durable Redis", unaryChecks, durableRedis, (*sample).rate},
	{"unary strict checks, against Gubernator", unaryChecks, gubernatorChecks, (*sample).rate},
	{"median latency of one SDK caller, against the other build", loneSDK, otherLoneLeader, (*sample).medianLatency},
	{"median latency of one unary caller, against the other build", loneUnary, otherLoneUnary, (*sample).medianLatency},
	{"checks over HTTP, against unary gRPC", checksOverHTTP, checksOverGRPC, (*sample).rate},
	{"server CPU of a check over HTTP, against unary gRPC", checksOverHTTP, checksOverGRPC, (*sample).cpuPerOp},
	{"server CPU of a reservation and its settlement, against a check", settledReservations, checksBesideReservations, (*sample).cpuPerOp},
}

// A checkFunc has one request for a key decided, and fails unless it is allowed. Consecutive
// values of route select the servers in turn.
type checkFunc func(ctx context.Context, route int, key string) error

// A contender is one way of having strict checks decided, with its sample from each round.
type contender struct {
	name    string
	callers int
	cpu     func() time.Duration
	check   checkFunc
	samples []sample
}

// A contest is the contenders of one run, and the processes and connections that they use.
type contest struct {
	contenders []*contender
	cleanups   []func()
}

func (t *contest) add(name string, callers int, cpu func() time.Duration, check checkFunc) {
	t.contenders = append(t.contenders, &contender{name: name, callers: callers, cpu: cpu, check: check})
}

func (t *contest) onClose(f func()) { t.cleanups = append(t.cleanups, f) }

func (t *contest) close() {
	for _, f := range slices.Backward(t.cleanups) {
		f()
	}
}

// strictChecks compares strict checks with those of other programs. All contenders get the same
// keys, which are drawn by Zipf's law, and take turns in a new order in each round.
func (c *Config) strictChecks(ctx context.Context, r *Report) error {
	var t contest
	defer t.close()
	for _, enter := range []func(context.Context, *Config, *Report) error{
		t.enterTkcoord, t.enterOtherBuild, t.enterGubernator, t.enterRedis,
	} {
		if err := enter(ctx, c, r); err != nil {
			return err
		}
	}
	return t.run(ctx, c, r)
}

// run measures the contenders in turns, and adds their rows and ratios to r.
func (t *contest) run(ctx context.Context, c *Config, r *Report) error {
	for round := range c.Rounds + 1 {
		c.logf("strict checks: round %d of %d", round, c.Rounds)
		for _, i := range rand.Perm(len(t.contenders)) {
			x := t.contenders[i]
			s, err := x.measure(ctx, round, c.Duration)
			if err != nil {
				return fmt.Errorf("%s: %w", x.name, err)
			}
			if round > 0 { // Round 0 creates the connections and keys, and is not counted.
				x.samples = append(x.samples, s)
			}
		}
	}
	t.report(r)
	return nil
}

func (x *contender) measure(ctx context.Context, round int, d time.Duration) (sample, error) {
	traffic := demand{keys: strictKeys, zipf: true}
	keys, draw := traffic.names(), make([]func() int, x.callers)
	for caller := range draw {
		draw[caller] = traffic.draws(uint64(round*x.callers + caller))
	}
	return closedLoop(ctx, x.callers, d, x.cpu, func(ctx context.Context, caller, n int) error {
		route := caller
		if x.callers == 1 {
			route = n
		}
		return x.check(ctx, route, keys[draw[caller]()])
	})
}

func (t *contest) report(r *Report) {
	samples := map[string][]sample{}
	for _, x := range t.contenders {
		samples[x.name] = x.samples
		r.Rows = append(r.Rows, middle(x.samples).row(x.name, "checks/s", 1, fmt.Sprintf("%d in flight, %d keys", x.callers, strictKeys)))
	}
	for _, ratio := range strictRatios {
		var rounds []float64
		for i, theirs := range samples[ratio.theirs] {
			rounds = append(rounds, ratio.of(&samples[ratio.ours][i])/ratio.of(&theirs))
		}
		if len(rounds) > 0 {
			r.Ratios = append(r.Ratios, newRatio(ratio.name, rounds...))
		}
	}
}

// addUnary adds a contender that sends Check to the given nodes of a cluster.
func (t *contest) addUnary(name string, callers int, cl *cluster, addresses ...string) error {
	clients, closeAll, err := connect(addresses)
	if err != nil {
		return err
	}
	t.onClose(closeAll)
	t.add(name, callers, cl.cpu, func(ctx context.Context, route int, key string) error {
		return checkKey(ctx, clients[route%len(clients)], strictPolicy, key)
	})
	return nil
}

func (t *contest) enterTkcoord(ctx context.Context, c *Config, _ *Report) error {
	cl, err := startCluster(ctx, c, "checks")
	if err != nil {
		return err
	}
	t.onClose(cl.stop)
	cfg := edge.DefaultConfig()
	cfg.Addresses, cfg.Logger = cl.Addresses(), slog.New(slog.DiscardHandler)
	e, err := edge.Open(ctx, cfg)
	if err != nil {
		return err
	}
	t.onClose(e.Abandon)
	limiter := e.Limiter(strictPolicy)
	check := func(ctx context.Context, _ int, key string) error {
		d, err := limiter.Check(ctx, key, 1)
		if err == nil && !d.Allowed {
			return errDenied
		}
		return err
	}
	t.add(sdkChecks, checkCallers, cl.cpu, check)
	t.add(loneSDK, 1, cl.cpu, check)
	return errors.Join(t.addUnary(unaryChecks, checkCallers, cl, cl.Addresses()...), t.addUnary(loneUnary, 1, cl, cl.Addresses()...))
}

func (t *contest) enterOtherBuild(ctx context.Context, c *Config, _ *Report) error {
	if c.Against == "" {
		return nil
	}
	other := *c
	other.Binary = c.Against
	cl, err := startCluster(ctx, &other, "other-build")
	if err != nil {
		return err
	}
	t.onClose(cl.stop)
	leader, err := cl.leader(ctx)
	if err != nil {
		return err
	}
	return errors.Join(t.addUnary(otherLoneLeader, 1, cl, leader.GRPC), t.addUnary(otherLoneUnary, 1, cl, cl.Addresses()...))
}

func (t *contest) enterGubernator(ctx context.Context, c *Config, r *Report) error {
	if c.Gubernator == "" {
		r.Skipped = append(r.Skipped, noGubernator)
		return nil
	}
	g, err := startGubernator(ctx, c)
	if err != nil {
		return err
	}
	t.onClose(g.stop)
	var conns []*grpc.ClientConn
	for _, address := range slices.Repeat(g.clients, connsPerNode) {
		conn, err := dial(address)
		if err != nil {
			return err
		}
		t.onClose(func() { _ = conn.Close() }) // No call is in flight.
		conns = append(conns, conn)
	}
	t.add(gubernatorChecks, checkCallers, g.cpu, func(ctx context.Context, route int, key string) error {
		return g.admit(ctx, conns[route%len(conns)], key)
	})
	return nil
}

func (t *contest) enterRedis(ctx context.Context, c *Config, r *Report) error {
	if c.Redis == "" {
		r.Skipped = append(r.Skipped, noRedis)
		return nil
	}
	for _, name := range []string{memoryRedis, durableRedis} {
		g, err := startRedis(ctx, c, name == durableRedis)
		if err != nil {
			return err
		}
		t.onClose(g.stop)
		t.add(name, checkCallers, g.cpu, func(ctx context.Context, _ int, key string) error { return g.check(ctx, key) })
	}
	return nil
}
