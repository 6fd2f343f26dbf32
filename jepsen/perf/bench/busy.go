package bench

import (
	"bufio"
	"context"
	"fmt"
	"net/http"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

// busy keeps all processors busy and counts how often the leader changes, beside etcd
// with its default settings. Neither has anything else to do than a few writes, so each
// change is an election for no reason.
func (c *Config) busy(ctx context.Context, r *Report) error {
	cl, err := startCluster(ctx, c, "busy")
	if err != nil {
		return err
	}
	defer cl.stop()
	ours := []counter{func(ctx context.Context) (most int, err error) {
		for _, n := range cl.Nodes {
			s, serr := n.Status(ctx)
			if serr != nil {
				return 0, serr
			}
			most = max(most, int(s.Elections))
		}
		return most, nil
	}}
	names := []string{"tkcoord"}
	loads := []func(context.Context, time.Duration) (sample, error){
		func(ctx context.Context, d time.Duration) (sample, error) {
			return cl.load(ctx, load{callers: busyCallers, budgets: 1, duration: d})
		},
	}
	if c.Etcd == "" {
		r.Skipped = append(r.Skipped, "leader changes of etcd: no etcd program found")
	} else {
		e, err := startEtcd(ctx, c)
		if err != nil {
			return err
		}
		defer e.stop()
		ours, names = append(ours, e.elections), append(names, "etcd")
		loads = append(loads, func(ctx context.Context, d time.Duration) (sample, error) { return e.puts(ctx, busyCallers, d) })
	}
	before := make([]int, len(ours))
	for i, count := range ours {
		before[i], err = countWithRetry(ctx, count)
		if err != nil {
			return fmt.Errorf("%s: %w", names[i], err)
		}
	}
	took := time.Duration(c.Rounds) * c.Duration
	c.logf("keeping %d processors busy with %d threads for %v", runtime.NumCPU(), busyThreads*runtime.NumCPU(), took)
	stop := burn(busyThreads * runtime.NumCPU())
	var all sync.WaitGroup
	for _, load := range loads {
		all.Go(func() { _, _ = load(ctx, took) }) // what an election costs a caller is not counted here
	}
	select {
	case <-ctx.Done():
	case <-time.After(took):
	}
	all.Wait()
	stop()
	for i, count := range ours {
		after, err := countWithRetry(ctx, count)
		if err != nil {
			return fmt.Errorf("%s: %w", names[i], err)
		}
		r.Rows = append(r.Rows, Row{
			Name: "leader changes of " + names[i] + ", all processors busy", Value: float64(after - before[i]), Unit: "changes",
			Note: fmt.Sprintf("in %v, %d threads on each processor", took, busyThreads), Samples: 1,
		})
	}
	return nil
}

const (
	// busyThreads compete for each processor with the nodes.
	busyThreads = 8
	busyCallers = 2
)

// A counter reports how many leader changes the nodes of a cluster have seen, at most.
type counter func(ctx context.Context) (int, error)

// countWithRetry asks until there is a response.
func countWithRetry(ctx context.Context, count counter) (n int, err error) {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for {
		n, err = count(ctx)
		if err == nil || ctx.Err() != nil {
			return n, err
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// burn computes in n threads until stop is called.
func burn(n int) (stop func()) {
	before := runtime.GOMAXPROCS(n + runtime.NumCPU())
	done := make(chan struct{})
	var all sync.WaitGroup
	for range n {
		all.Go(func() {
			runtime.LockOSThread()
			for x := uint64(1); ; x = x*6364136223846793005 + 1 {
				if x%(1<<20) == 1 {
					select {
					case <-done:
						return
					default:
					}
				}
			}
		})
	}
	return func() {
		close(done)
		all.Wait()
		runtime.GOMAXPROCS(before)
	}
}

// elections implements counter.
func (e *etcdCluster) elections(ctx context.Context) (int, error) {
	changes, err := e.metric(ctx, "etcd_server_leader_changes_seen_total")
	if err != nil {
		return 0, err
	}
	return slices.Max(changes), nil
}

// metric returns the value of a metric without labels at each process, or 0 where it is missing.
func (e *etcdCluster) metric(ctx context.Context, name string) ([]int, error) {
	values := make([]int, len(e.clients))
	for i, address := range e.clients {
		series, err := scrape(ctx, address, name)
		if err != nil {
			return nil, err
		}
		values[i] = series[""]
	}
	return values, nil
}

// scrape returns the values of the named metric of the process at address. The keys are the labels of each series with their braces, or
// "" for a series without labels.
func scrape(ctx context.Context, address, name string) (map[string]int, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+"/metrics", nil)
	if err != nil {
		return nil, err
	}
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("get %s: %s", req.URL, res.Status)
	}
	series, lines := map[string]int{}, bufio.NewScanner(res.Body)
	for lines.Scan() {
		rest, ok := strings.CutPrefix(lines.Text(), name)
		if !ok || strings.IndexAny(rest, "{ ") != 0 {
			continue
		}
		space := strings.LastIndexByte(rest, ' ')
		value, err := strconv.ParseFloat(rest[space+1:], 64)
		if err != nil {
			return nil, err
		}
		series[rest[:space]] = int(value)
	}
	return series, lines.Err()
}
