package regions

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync/atomic"
	"time"
)

// Each region has usersPerRegion ordinary users, who send a request every userPause.
const (
	usersPerRegion = 600
	userPause      = 2 * time.Second
	usersRoundTrip = 150 * ms
)

var userPolicies = []byte(`version: 2
policies:
  with: { strategy: fixedWindow, limit: 100, period: 1m, failOpen: false }
  without: { strategy: fixedWindow, limit: 100, period: 1m, failOpen: false, leasing: never }
`)

// RootLoad measures the processor time that all nodes of the root spend on a request of an ordinary user, with
// 1, 2 and 4 regions, with and without homes. Each row, and each idle root, is measured for the given time,
// rounded up to a multiple of 2 s. RootLoad ignores o.Only and o.Docs.
func RootLoad(ctx context.Context, o Options, each time.Duration) error {
	var t table
	t.row("regions | homes | requests/s | refused | slower than the round trip | root, ms/s | when idle, ms/s | " +
		"µs a request | above idle | a new user's first 3 requests, µs above idle")
	dir, rounds := o.Dir, int((each+userPause-1)/userPause)
	for _, n := range []int{1, 2, 4} {
		o.Dir = filepath.Join(dir, fmt.Sprint(n))
		root, err := o.start(ctx, userPolicies, []string{"us", "eu", "ap", "sa"}[:n]...)
		if err != nil {
			return err
		}
		part, err := experiment{"root-load", usersRoundTrip, func(l *lab) { rootLoad(l, rounds) }}.measure(ctx, root)
		if err := errors.Join(err, root.Close()); err != nil {
			return err
		}
		t.rows = append(t.rows, part.rows...)
	}
	_, err := fmt.Fprint(o.Out, &t)
	return err
}

func rootLoad(l *lab, rounds int) {
	users := float64(usersPerRegion * len(l.root.Regions()))
	idle := l.rootUsage(func() { l.until(time.Now().Add(time.Duration(rounds) * userPause)) })
	aboveIdle := func(u usage) float64 { return u.busy - idle.busy/idle.elapsed*u.elapsed }
	for _, policy := range []string{"without", "with"} {
		var refused, slow int64
		first := l.rootUsage(func() { l.sendUsers(policy, 3) }) // The second request earns the home.
		steady := l.rootUsage(func() { refused, slow = l.sendUsers(policy, rounds) })
		requests := users * float64(rounds)
		l.row("%d | %s | %.0f | %d | %.1f %% | %.1f | %.1f | %.0f | %.0f | %.0f", len(l.root.Regions()), policy, requests/steady.elapsed,
			refused, 100*float64(slow)/requests, 1e3*steady.busy/steady.elapsed, 1e3*idle.busy/idle.elapsed,
			1e6*steady.busy/requests, 1e6*aboveIdle(steady)/requests, 1e6*aboveIdle(first)/users)
	}
}

// A usage is the processor time of the root's nodes during an elapsed time. Both are in seconds.
type usage struct{ busy, elapsed float64 }

func (l *lab) rootUsage(during func()) usage {
	busy := func() (sum time.Duration) {
		for _, n := range l.root.Nodes() {
			sum += n.CPUTime()
		}
		return sum
	}
	before, began := busy(), time.Now()
	during()
	return usage{(busy() - before).Seconds(), time.Since(began).Seconds()}
}

// sendUsers sends the given number of requests for each user, evenly spaced, and waits for the responses. It
// returns how many were not admitted, and how many took as long as a round trip to the root.
func (l *lab) sendUsers(policy string, rounds int) (refused, slow int64) {
	var refusals, slowResponses atomic.Int64
	check, regions, began := l.checks(3), len(l.root.Regions()), time.Now()
	users := usersPerRegion * regions
	for i := 0; i < rounds*users && l.until(began.Add(time.Duration(i)*userPause/time.Duration(users))); i++ {
		l.work.Go(func() {
			sent := time.Now()
			if check(i%regions, policy, fmt.Sprint("user", i%users)) == 0 {
				refusals.Add(1)
			}
			if time.Since(sent) >= usersRoundTrip {
				slowResponses.Add(1)
			}
		})
	}
	l.work.Wait()
	return refusals.Load(), slowResponses.Load()
}
