package overload

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"
)

// Options configure a run.
type Options struct {
	// Binary is the path of the tkcoord program, and Dir is a directory for the nodes' files.
	Binary, Dir string
	// Share is the part of one core that each node may use, in (0, 1].
	Share float64
	// Signals makes the run throttle the nodes with SIGSTOP and SIGCONT. Without it, the run does so
	// only if it cannot create control groups.
	Signals bool
	// Duration is how long each flood lasts. It should be well above lockTTL and the TTL of a share,
	// which are both 6 s.
	Duration time.Duration
	// Only lists the floods to run, by the names that Floods returns. An empty list means all.
	Only []string
	// Bystanders is the command line of a program that calls RunBystanders. If it is empty, the floods
	// run without other callers, and only what the flooder and the operator see is judged.
	Bystanders []string
	// Out receives the report.
	Out io.Writer
}

// Validate returns an error for each field that is out of range. It does not check paths.
func (o Options) Validate() error {
	var errs []error
	if !(o.Share > 0 && o.Share <= 1) {
		errs = append(errs, fmt.Errorf("share %v is not in (0, 1]", o.Share))
	}
	if o.Duration < 2*time.Second || o.Duration > 10*time.Minute {
		errs = append(errs, fmt.Errorf("duration %v is not from 2s to 10m", o.Duration))
	}
	for _, name := range o.Only {
		if !slices.Contains(Floods(), name) {
			errs = append(errs, fmt.Errorf("unknown flood %q, want some of %q", name, Floods()))
		}
	}
	return errors.Join(errs...)
}

// DefaultOptions returns the default options. The caller must set Binary, Dir and Out.
func DefaultOptions() Options { return Options{Share: 0.12, Duration: 9 * time.Second} }

// A Summary is the outcome of a run.
type Summary struct {
	// Passed is true if the cluster withstood all floods.
	Passed bool
	// Capacity is the peak rate of unary strict checks that the throttled cluster decided, per second.
	Capacity float64
	// Decided is the number of calls that were decided per second during each flood, by its name.
	Decided map[string]float64
}

// Run runs the test. It returns an error only if it could not do so. When it returns, also because
// ctx has ended, the nodes and their control groups are gone.
func Run(ctx context.Context, o Options) (_ Summary, err error) {
	c, err := startCluster(ctx, o)
	if err != nil {
		return Summary{}, err
	}
	defer func() { err = errors.Join(err, c.close()) }()
	r := &run{Options: o, cluster: c}
	r.flooder, err = c.connect(ctx, flooderName, floodConnections)
	if err != nil {
		return Summary{}, err
	}
	c.throttle(o.Share)
	fmt.Fprintf(o.Out, "three nodes with mutual TLS, each held to %.0f%% of a core by %s\n", 100*o.Share, c.throttleMethod())
	if err := r.measureCapacity(ctx); err != nil {
		return Summary{}, err
	}
	s := Summary{Passed: true, Capacity: r.capacity, Decided: map[string]float64{}}
	for _, f := range floods {
		if len(o.Only) > 0 && !slices.Contains(o.Only, f.name) {
			continue
		}
		res, err := r.runFlood(ctx, f)
		if err != nil {
			return Summary{}, fmt.Errorf("flood %s: %w", f.name, err)
		}
		res.print(o.Out)
		s.Passed, s.Decided[f.name] = s.Passed && len(res.violations()) == 0, res.load.decisionRate()
		if !res.recovered {
			break // The next flood would not start from a healthy cluster.
		}
	}
	return s, nil
}

// A run is the state that the phases share.
type run struct {
	Options
	cluster *cluster
	// flooder has the connections of the caller that overloads the cluster.
	flooder client
	// capacity is the peak rate of unary strict checks that the cluster decides, per second.
	capacity float64
}

// The search for the capacity raises the offered rate by rampFactor every rampStep.
const (
	rampCallers = 256
	rampFactor  = 1.4
	rampStep    = 2 * time.Second
)

// measureCapacity finds the peak rate of decisions. Closed-loop callers understate it, because the
// nodes form larger batches when more calls wait. Their rate is therefore only the start of a ramp
// of open-loop steps, which ends with the first step that the cluster does not carry whole. That
// step counts too, so the capacity is at least the highest rate that was carried whole.
func (r *run) measureCapacity(ctx context.Context) error {
	call := spreadOverKeys(r.flooder.check)
	r.capacity = closedLoop(ctx, rampCallers, rampStep, call).decisionRate()
	for rate := r.capacity * rampFactor; rate > 0; rate *= rampFactor {
		t := openLoop(ctx, rate, rampStep, call)
		r.capacity = max(r.capacity, t.decisionRate())
		fmt.Fprintf(r.Out, "  offered %.0f/s, decided %.0f/s\n", rate, t.decisionRate())
		if t.decidedPart() < wholePart || t.decisionRate() < 0.9*rate {
			break
		}
	}
	if _, ok := r.awaitNormalService(ctx); !ok || r.capacity == 0 {
		return errors.Join(errors.New("the cluster does not serve after the search for its capacity"), ctx.Err())
	}
	fmt.Fprintf(r.Out, "capacity: %.0f strict checks/s\n", r.capacity)
	return nil
}

// scarceRate is how many checks per second the flooder sends for a key that soon reaches its limit.
const scarceRate = 20

// runFlood sends one flood beside the bystanders, and waits until service is normal again.
func (r *run) runFlood(ctx context.Context, f flood) (*result, error) {
	res := &result{flood: f, capacity: r.capacity}
	check, closeFlood, err := f.open(ctx, r)
	if err != nil {
		return nil, err
	}
	defer closeFlood()
	res.termBefore, err = r.cluster.term(ctx)
	if err != nil {
		return nil, err
	}
	finishBystanders := func() (*bystanderReport, error) { return nil, nil }
	if len(r.Bystanders) > 0 {
		finishBystanders, err = spawnBystanders(ctx, r.Bystanders, bystanderSpec{&r.cluster.dialer, f.name, r.Duration})
		if err != nil {
			return nil, err
		}
	}

	var wg sync.WaitGroup
	wg.Go(func() { res.load = f.send(ctx, r, check) })
	wg.Go(func() {
		scarce := func(ctx context.Context, n int) outcome { return check(ctx, n, scarcePolicy, f.name) }
		res.scarceAllowed = openLoop(ctx, scarceRate, r.Duration, scarce).outcomes[allowed]
	})
	wg.Go(func() {
		sleep(ctx, r.Duration/3)
		begin := time.Now()
		res.applyErr = r.cluster.applyNewPolicy(ctx)
		res.applyTime = time.Since(begin)
	})
	wg.Wait()

	res.recovery, res.recovered = r.awaitNormalService(ctx)
	res.bystanders, err = finishBystanders()
	if err != nil {
		return nil, err
	}
	// The rest of the limit is used up now. That exceeds it if the cluster has forgotten an admission.
	for n := 0; n <= scarceLimit && checkOnce(ctx, r.flooder.check, n, scarcePolicy, f.name) == allowed; n++ {
		res.scarceAllowed++
	}
	res.peakMemory, res.failures = r.cluster.peakMemory(), r.cluster.Failures()
	res.termAfter, err = r.cluster.term(ctx)
	if err != nil {
		res.failures = append(res.failures, err.Error())
	}
	return res, ctx.Err()
}

// awaitNormalService waits until the cluster carries a quarter of its capacity whole for a second,
// and returns when that second began. It gives up after maxRecovery.
func (r *run) awaitNormalService(ctx context.Context) (after time.Duration, ok bool) {
	for begin := time.Now(); after <= maxRecovery && ctx.Err() == nil; after = time.Since(begin) {
		if openLoop(ctx, r.capacity/4, time.Second, spreadOverKeys(r.flooder.check)).decidedPart() >= wholePart {
			return after, true
		}
	}
	return after, false
}

// sleep waits for d, or until ctx ends.
func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}
