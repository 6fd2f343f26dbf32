package bench

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"golang.org/x/sync/errgroup"
)

// The load beside which snapshots and digests are taken: 100 exchanges a second,
// each of which writes to 100 of a million budgets that were not written to since.
const (
	frozenBudgets = 1_000_000
	frozenCallers = 16
	frozenEvery   = 160 * time.Millisecond // for each caller
)

// A span is when something was under way.
type span struct{ begin, end time.Time }

func (s span) meets(all []span) bool {
	return slices.ContainsFunc(all, func(o span) bool { return s.begin.Before(o.end) && o.begin.Before(s.end) })
}

// freeze compares what exchanges take while some node writes a snapshot, while all
// compute a digest, and while neither happens. The nodes take their snapshots when
// they want to, so one run is long enough for several, and what each exchange met
// decides where it counts.
func (c *Config) freeze(ctx context.Context, r *Report) error {
	every := 4 * c.Duration
	cl, err := startCluster(ctx, c, "freeze", "--digest-every", "0", "--snapshot-threshold", "8", "--snapshot-interval", every.String())
	if err != nil {
		return err
	}
	defer cl.stop()
	c.logf("making %d budgets", frozenBudgets)
	callers, closeAll, err := cl.introduce(ctx, load{callers: frozenCallers, budgets: grantBudgets, records: frozenBudgets})
	if err != nil {
		return err
	}
	defer closeAll()
	took := 2 * time.Duration(c.Rounds) * every
	c.logf("taking snapshots and digests for %v", took)
	ctx, cancel := context.WithCancel(ctx) // no deadline: nodes would answer to that a little before it passes
	defer cancel()
	defer time.AfterFunc(took, cancel).Stop()
	exchanges := make([][]span, len(callers))
	var snapshots, digests []span
	var all errgroup.Group
	for i, caller := range callers {
		all.Go(func() (err error) {
			time.Sleep(time.Duration(i) * frozenEvery / frozenCallers) // not all at once
			exchanges[i], err = caller.steadily(ctx)
			return err
		})
	}
	all.Go(func() error { snapshots = watchSnapshots(ctx, filepath.Join(c.Dir, "freeze")); return nil })
	all.Go(func() (err error) { digests, err = cl.digests(ctx, every); return err })
	if err := all.Wait(); err != nil {
		return err
	}
	var quiet, frozen, hashed []time.Duration
	for _, x := range slices.Concat(exchanges...) {
		took, s, d := x.end.Sub(x.begin), x.meets(snapshots), x.meets(digests)
		if s {
			frozen = append(frozen, took)
		}
		if d {
			hashed = append(hashed, took)
		}
		if !s && !d {
			quiet = append(quiet, took)
		}
	}
	if len(quiet) == 0 || len(frozen) == 0 || len(hashed) == 0 {
		return fmt.Errorf("%d exchanges beside snapshots, %d beside digests, %d beside neither: %w",
			len(frozen), len(hashed), len(quiet), errNoSamples)
	}
	p99 := ms(quantile(quiet, 0.99))
	row := func(name string, took []time.Duration, note string) {
		p := ms(quantile(took, 0.99))
		r.Rows = append(r.Rows, Row{
			Name: "exchanges beside " + name, Value: p, Unit: "ms (p99)", Samples: len(took), P50: ms(quantile(took, 0.5)), P99: p,
			Note: fmt.Sprintf("%d exchanges, %s", len(took), note),
		})
	}
	beside := func(name string, took []time.Duration, all []span) {
		var each []time.Duration
		for _, s := range all {
			each = append(each, s.end.Sub(s.begin))
		}
		row(name, took, fmt.Sprintf("%.2f times; %d %s of %.1f s",
			ms(quantile(took, 0.99))/p99, len(all), name, quantile(each, 0.5).Seconds()))
	}
	row("nothing else", quiet, fmt.Sprintf("%d budgets", frozenBudgets))
	beside("snapshots", frozen, snapshots)
	beside("digests", hashed, digests)
	return nil
}

// steadily exchanges at a steady pace until ctx ends.
func (c *caller) steadily(ctx context.Context) (all []span, err error) {
	t := time.NewTicker(frozenEvery)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return all, nil
		case <-t.C:
		}
		begin := time.Now()
		e := c.edges[c.next%len(c.edges)]
		c.next++
		for err = e.exchange(ctx, c.client); transient(err) && ctx.Err() == nil; err = e.exchange(ctx, c.client) {
			time.Sleep(retryPause)
		}
		if ctx.Err() != nil {
			return all, nil
		}
		if err != nil {
			return nil, err
		}
		all = append(all, span{begin, time.Now()})
	}
}

// watchSnapshots reports when some node under dir was writing a snapshot.
func watchSnapshots(ctx context.Context, dir string) (all []span) {
	begun := map[string]time.Time{}
	for ctx.Err() == nil {
		now := time.Now()
		writing, _ := filepath.Glob(filepath.Join(dir, "*", "raft", "snapshots", "*.tmp")) // the pattern is well-formed
		for _, w := range writing {
			if _, known := begun[w]; !known {
				begun[w] = now
			}
		}
		for w, begin := range begun {
			if !slices.Contains(writing, w) {
				all = append(all, span{begin, now})
				delete(begun, w)
			}
		}
		time.Sleep(2 * time.Millisecond)
	}
	for _, begin := range begun {
		all = append(all, span{begin, time.Now()})
	}
	return all
}

// digests has the replicas compared now and then, and tells when.
func (cl *cluster) digests(ctx context.Context, every time.Duration) (all []span, err error) {
	lead, err := cl.leader(ctx)
	if err != nil {
		return nil, err
	}
	t := time.NewTicker(every)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return all, nil
		case <-t.C:
		}
		begin := time.Now()
		res, err := tkcoordv1.NewAdminClient(lead.Conn).Digest(ctx, &tkcoordv1.DigestRequest{})
		all = append(all, span{begin, time.Now()})
		if ctx.Err() != nil {
			return all, nil
		}
		if err != nil {
			return nil, fmt.Errorf("digest: %w", err)
		}
		if !res.Equal {
			return nil, errors.New("the replicas differ")
		}
	}
}
