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
	sdkChecks           = "tkcoord, Go SDK"
	unaryChecks         = "tkcoord, gRPC"
	httpChecks          = "tkcoord, HTTP"
	batchedHTTPChecks   = "tkcoord, HTTP, batches"
	wrkChecks           = "tkcoord, HTTP from wrk"
	envoyChecks         = "tkcoord, Envoy's service"
	busyHTTPChecks      = "tkcoord, HTTP, busy keys"
	ratelimitChecks     = "envoyproxy/ratelimit"
	gubernatorChecks    = "Gubernator"
	memoryRedis         = "Redis in memory"
	durableRedis        = "Redis, durable"
	syncedRedis         = "Redis, one process that syncs each write"
	settledReservations = "tkcoord, gRPC, a reservation and its settlement"

	// oneCaller is the suffix of a contender that has one request in flight.
	oneCaller = ", one caller"
)

// strictRatios lists the contenders whose rates are compared within each round.
var strictRatios = []struct{ ours, theirs string }{
	{sdkChecks, durableRedis},
	{sdkChecks, memoryRedis},
	{unaryChecks, durableRedis},
	{unaryChecks, memoryRedis},
	{unaryChecks, gubernatorChecks},
	{httpChecks, durableRedis},
	{httpChecks, wrkChecks},
	{envoyChecks, ratelimitChecks},
	{busyHTTPChecks, ratelimitChecks},
	{sdkChecks, syncedRedis},
	{unaryChecks, syncedRedis},
	{httpChecks, syncedRedis},
	{batchedHTTPChecks, syncedRedis},
	{busyHTTPChecks, syncedRedis},
}

// A checkFunc has one request for a key decided, and fails unless it is allowed. Consecutive
// values of route select the servers in turn.
type checkFunc func(ctx context.Context, route int, key string) error

// A contender is one way of having strict checks decided, with its sample from each round.
type contender struct {
	name    string
	callers int
	// traffic selects the keys. If its rate is not 0, the callers together send that many checks a second.
	traffic demand
	cpu     func() time.Duration
	check   checkFunc
	// edge is the edge process that check calls, or nil.
	edge *edgeProcess
	// runProgram, if it is not nil, measures with an external load generator instead of check.
	runProgram func(context.Context, time.Duration) (sample, error)
	samples    []sample
}

// A contest is the contenders of one run, and the processes and connections that they use.
type contest struct {
	contenders []*contender
	cleanups   []func()
}

// add adds a contender whose keys are drawn by Zipf's law, and returns it.
func (t *contest) add(name string, callers int, cpu func() time.Duration, check checkFunc) *contender {
	x := &contender{name: name, callers: callers, traffic: demand{keys: strictKeys, zipf: true}, cpu: cpu, check: check}
	t.contenders = append(t.contenders, x)
	return x
}

// addTwice adds one contender with many callers, and one with a single caller.
func (t *contest) addTwice(name string, cpu func() time.Duration, check checkFunc) {
	t.add(name, checkCallers, cpu, check)
	t.add(name+oneCaller, 1, cpu, check)
}

func (t *contest) onClose(f func()) { t.cleanups = append(t.cleanups, f) }

func (t *contest) close() {
	for _, f := range slices.Backward(t.cleanups) {
		f()
	}
}

// strictChecks compares checks with those of other programs. The contenders take turns in a new order in
// each round.
func (c *Config) strictChecks(ctx context.Context, r *Report) error {
	var t contest
	defer t.close()
	for _, enter := range []func(context.Context, *Config, *Report) error{
		t.enterTkcoord, t.enterGubernator, t.enterRedis, t.enterRatelimit,
	} {
		if err := enter(ctx, c, r); err != nil {
			return err
		}
	}
	if err := t.run(ctx, c, r); err != nil {
		return err
	}
	return t.findTimelyRates(ctx, c, r)
}

// run measures the contenders in turns, and adds their rows and ratios to r.
func (t *contest) run(ctx context.Context, c *Config, r *Report) error {
	for round := range c.Rounds + 1 {
		c.logf("checks: round %d of %d", round, c.Rounds)
		for _, i := range rand.Perm(len(t.contenders)) {
			x := t.contenders[i]
			var s sample
			var err error
			if x.traffic.after > 0 {
				_, err = x.measure(ctx, round, min(x.traffic.after, 3*c.Duration))
			}
			if err == nil {
				s, err = x.measure(ctx, round, c.Duration)
			}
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
	if x.runProgram != nil {
		return x.runProgram(ctx, d)
	}
	keys, draw := x.traffic.names(), make([]func() int, x.callers)
	for caller := range draw {
		draw[caller] = x.traffic.draws(uint64(round*x.callers + caller))
	}
	meanGap := time.Duration(0)
	if x.traffic.rate > 0 {
		meanGap = time.Duration(x.callers) * time.Second / time.Duration(x.traffic.rate)
	}
	call := func(ctx context.Context, caller, n int) error {
		route := caller
		if x.callers == 1 {
			route = n
		}
		return x.check(ctx, route, keys[draw[caller]()])
	}
	loop := func() (sample, error) { return pacedLoop(ctx, x.callers, meanGap, d, x.cpu, call) }
	if x.edge != nil {
		return x.edge.observe(ctx, loop)
	}
	return loop()
}

// samplesByName returns the rounds of each contender.
func (t *contest) samplesByName() map[string][]sample {
	samples := map[string][]sample{}
	for _, x := range t.contenders {
		samples[x.name] = x.samples
	}
	return samples
}

func (t *contest) report(r *Report) {
	for _, x := range t.contenders {
		row := middle(x.samples).row(x.name, "requests/s", 1, fmt.Sprintf("%d in flight", x.callers))
		if x.edge != nil {
			row.Note += fmt.Sprintf("; the edge decided %.1f %% and used %.0f us for each", 100*row.EdgeShare, row.EdgeCPU)
		}
		r.Rows = append(r.Rows, row)
	}
	samples := t.samplesByName()
	for _, ratio := range strictRatios {
		var rounds []float64
		for i, theirs := range samples[ratio.theirs] {
			rounds = append(rounds, samples[ratio.ours][i].rate()/theirs.rate())
		}
		if len(rounds) > 0 {
			r.Ratios = append(r.Ratios, newRatio(ratio.ours+" ÷ "+ratio.theirs, rounds...))
		}
	}
	r.Ratios = append(r.Ratios, sizingRatios(samples)...)
}

// enterUnary adds the contenders that send Check to all nodes of a cluster.
// They include one for each of the rates, in checks a second.
func (t *contest) enterUnary(cl *cluster, rates []int) error {
	clients, closeAll, err := connect(cl.Addresses())
	if err != nil {
		return err
	}
	t.onClose(closeAll)
	check := func(ctx context.Context, route int, key string) error {
		return checkKey(ctx, clients[route%len(clients)], strictPolicy, key)
	}
	t.addTwice(unaryChecks, cl.cpu, check)
	for _, rate := range rates {
		t.add(atRate(rate), checkCallers, cl.cpu, check).traffic.rate = rate
	}
	return nil
}

func (t *contest) enterTkcoord(ctx context.Context, c *Config, r *Report) error {
	cl, err := startCluster(ctx, c, "checks", "--api=127.0.0.1:0", "--envoy=127.0.0.1:0")
	if err != nil {
		return err
	}
	t.onClose(cl.stop)
	envoy, err := cl.listeners(ctx, "envoy")
	if err != nil {
		return err
	}
	return errors.Join(
		t.enterSDK(ctx, cl), t.enterUnary(cl, lowRates), t.enterHTTP(ctx, cl), t.enterWrk(ctx, c, r, cl),
		t.enterEnvoyService(envoyChecks, cl.cpu, envoy), t.enterReservations(cl),
	)
}

// enterSDK adds the contenders that use the Go SDK.
func (t *contest) enterSDK(ctx context.Context, cl *cluster) error {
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
	t.addTwice(sdkChecks, cl.cpu, check)
	return nil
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
	t.addTwice(gubernatorChecks, g.cpu, func(ctx context.Context, route int, key string) error {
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
		g, err := startRedis(ctx, c, "redis", name == durableRedis)
		if err != nil {
			return err
		}
		t.onClose(g.stop)
		t.addTwice(name, g.cpu, func(ctx context.Context, _ int, key string) error { return g.check(ctx, key) })
	}
	return nil
}
