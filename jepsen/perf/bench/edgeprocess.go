package bench

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/host/netfault"
)

// EdgeProcess is the name of the measurement of "tkcoord edge". It replaces only its own tables of the performance page.
const EdgeProcess = "edge-process"

// edgePolicies have the default leasing, and limits that are never reached. Credits expire with their window, so a short window
// needs more exchanges, and its first checks go to the cluster.
const edgePolicies = `  edge-window: { strategy: fixedWindow, limit: 60000000, period: 1m }
  edge-rate: { strategy: gcra, limit: 60000000, period: 1m }
  edge-fair: { limit: 60000000, period: 1m, fairShare: true }
  edge-short-window: { strategy: fixedWindow, limit: 1000000, period: 1s }
`

const (
	// slowKeys is so large that no key is checked often enough to be leased.
	slowKeys = 100_000
	// distantRoundTrip is the round trip to the distant cluster, and distantRate is the number of checks a second for that cluster.
	distantRoundTrip = 80 * time.Millisecond
	distantRate      = 200
)

// The loads, each of which has two contenders: one that calls a node, and one that calls an edge.
var (
	busyLoads = []demand{
		{name: "fixed window", policy: "edge-window", keys: 1, after: busyWarmUp},
		{name: "GCRA", policy: "edge-rate", keys: 1, after: busyWarmUp},
		{name: "fair share", policy: "edge-fair", keys: 1, after: busyWarmUp},
		{name: "window of 1 s", policy: "edge-short-window", keys: 1, after: busyWarmUp},
	}
	slowLoad     = demand{name: "slow keys", policy: defaultPolicy, keys: slowKeys}
	nearLoads    = append(slices.Clone(busyLoads), slowLoad)
	distantLoads = []demand{
		{name: "distant, fixed window", policy: "edge-window", keys: 1, rate: distantRate, after: busyWarmUp},
		{name: "distant, window of 1 s", policy: "edge-short-window", keys: 1, rate: distantRate, after: busyWarmUp},
		{name: "distant, slow keys", policy: defaultPolicy, keys: slowKeys, rate: distantRate},
	}
)

// The suffixes of the names of those contenders, and the rows for the edge's memory.
const (
	atNode       = ", at a node"
	atEdge       = ", at an edge"
	idleMemory   = "an edge before its first check"
	loadedMemory = "an edge under load"
)

// contenderNames returns the names of the contenders of the loads.
func contenderNames(loads []demand) (names []string) {
	for _, load := range loads {
		names = append(names, load.name+atNode, load.name+atEdge)
	}
	return names
}

// edgeProcess compares HTTP checks at an edge process with the same checks at a node, for a near and for a distant cluster.
func (c *Config) edgeProcess(ctx context.Context, r *Report) error {
	var t contest
	defer t.close()
	near, err := t.enterEdge(ctx, c, "near", nearLoads, 0)
	if err != nil {
		return err
	}
	// The nodes of a larger cluster would give the edge the leader's own address, which has no delay. A single node names no leader.
	single := *c
	single.Nodes = 1
	if _, err := t.enterEdge(ctx, &single, "distant", distantLoads, distantRoundTrip); err != nil {
		return err
	}
	idle := near.memoryRow(idleMemory)
	if err := t.run(ctx, c, r); err != nil {
		return err
	}
	r.Rows = append(r.Rows, idle, near.memoryRow(loadedMemory))
	r.Ratios = append(r.Ratios, edgeRatios(t.samplesByName())...)
	return nil
}

// enterEdge starts a cluster and an edge, and adds the contenders of the loads. The edge and the callers without an edge are roundTrip
// away from the cluster. Those callers use the leader, because a follower would have to forward their checks.
func (t *contest) enterEdge(ctx context.Context, c *Config, name string, loads []demand, roundTrip time.Duration) (*edgeProcess, error) {
	cl, err := startCluster(ctx, c, name, "--api=127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	t.onClose(cl.stop)
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	leader, err := cl.leader(ctx)
	if err != nil {
		return nil, err
	}
	api, err := listenerOf(ctx, leader.Process, "api")
	if err != nil {
		return nil, err
	}
	addresses := append([]string{api}, cl.Addresses()...)
	for i := 0; roundTrip > 0 && i < len(addresses); i++ {
		addresses[i], err = t.startRelay(addresses[i], roundTrip)
		if err != nil {
			return nil, err
		}
	}
	e, err := t.startEdge(ctx, c, name+"-edge", addresses[1:])
	if err != nil {
		return nil, err
	}
	client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: checkCallers}}
	t.onClose(client.CloseIdleConnections)
	for _, load := range loads {
		add := func(suffix, address string) *contender {
			x := t.add(load.name+suffix, checkCallers, cl.cpu, func(ctx context.Context, _ int, key string) error {
				return checkOverHTTP(ctx, client, "http://"+address+"/v1/check", load.policy, key)
			})
			x.traffic = load
			return x
		}
		add(atNode, addresses[0])
		add(atEdge, e.api).edge = e
	}
	return e, nil
}

// startRelay returns an address through which a message to target and its response take roundTrip longer.
func (t *contest) startRelay(target string, roundTrip time.Duration) (address string, _ error) {
	table := netfault.NewTable()
	table.Add(func(netfault.Flow) netfault.Effect { return netfault.Effect{Delay: roundTrip / 2} })
	relay, err := netfault.ListenRelay(netfault.RelayConfig{
		Table: table, To: target, Class: netfault.Calls, Listen: "127.0.0.1:0", Target: target, Who: func(net.Conn) string { return "" },
	})
	if err != nil {
		return "", err
	}
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { _ = relay.Run(ctx) }) // If the relay fails, so do the checks.
	t.onClose(func() {
		cancel()
		running.Wait()
	})
	return relay.Addr().String(), nil
}

// An edgeProcess is a running "tkcoord edge", with the addresses of its HTTP API and of its metrics.
type edgeProcess struct {
	*host.Process
	api, metrics string
}

// startEdge starts an edge for the nodes at the given addresses, and returns when the edge is ready.
func (t *contest) startEdge(ctx context.Context, c *Config, name string, nodes []string) (*edgeProcess, error) {
	argv := []string{
		c.Binary, "edge", "--addr=" + strings.Join(nodes, ","), "--log-level=warn",
		"--api=127.0.0.1:0", "--http=127.0.0.1:0", "--envoy=off",
	}
	p, err := host.StartProcess(host.Spec{
		Name: name, Argv: func(int) []string { return argv }, Dir: c.Dir, Log: filepath.Join(c.Dir, name+".log"),
	})
	if err != nil {
		return nil, err
	}
	t.onClose(func() { _ = p.Close() }) // An error here does not invalidate what was measured.
	e := &edgeProcess{Process: p}
	e.api, err = listenerOf(ctx, p, "api")
	if err != nil {
		return nil, err
	}
	e.metrics, err = listenerOf(ctx, p, "http")
	return e, err
}

func (e *edgeProcess) memoryRow(name string) Row {
	return Row{Name: name, Value: float64(e.PeakMemory()) / (1 << 20), Unit: "MiB", Note: "peak resident memory"}
}

// observe calls measure, which sends checks to the edge, and adds the edge's part of the work to the sample. It fails unless the edge's
// metrics have counted the same number of checks as the callers.
func (e *edgeProcess) observe(ctx context.Context, measure func() (sample, error)) (sample, error) {
	localBefore, allBefore, err := e.countChecks(ctx)
	if err != nil {
		return sample{}, err
	}
	cpuBefore := e.CPUTime()
	s, err := measure()
	if err != nil {
		return sample{}, err
	}
	s.edgeCPU = e.CPUTime() - cpuBefore
	local, all, err := e.countChecks(ctx)
	if err != nil {
		return sample{}, err
	}
	if all-allBefore != s.ops {
		return sample{}, fmt.Errorf("the callers sent %d checks, but the edge's metrics count %d", s.ops, all-allBefore)
	}
	s.edgeOps = local - localBefore
	return s, nil
}

// countChecks returns how many checks the edge has decided itself, and how many the edge and the cluster have decided together.
func (e *edgeProcess) countChecks(ctx context.Context) (local, all int, _ error) {
	series, err := scrape(ctx, e.metrics, "tkcoord_edge_requests_total")
	for labels, n := range series {
		switch {
		case strings.Contains(labels, `decided_by="edge"`):
			local, all = local+n, all+n
		case strings.Contains(labels, `decided_by="cluster"`):
			all += n
		}
	}
	return local, all, err
}

// edgeRatios compares the contenders at an edge with those at a node within each round, and says for each busy key whether the medians
// meet the targets. samples has the rounds of each contender.
func edgeRatios(samples map[string][]sample) (ratios []Ratio) {
	compare := func(load demand, name string, ratio func(edge, node *sample) float64) Ratio {
		var rounds []float64
		for i, edge := range samples[load.name+atEdge] {
			rounds = append(rounds, ratio(&edge, &samples[load.name+atNode][i]))
		}
		return newRatio(load.name+": "+name, rounds...)
	}
	for _, load := range nearLoads {
		share := compare(load, "share decided at the edge", func(edge, _ *sample) float64 { return edge.edgeShare() })
		cost := compare(load, "cluster's CPU, edge ÷ node", func(edge, node *sample) float64 { return edge.cpuPerOp() / node.cpuPerOp() })
		rate := compare(load, "checks a second, edge ÷ node", func(edge, node *sample) float64 { return edge.rate() / node.rate() })
		if load != slowLoad {
			share.setTarget("at least 0.95", share.Value >= 0.95)
			cost.setTarget("below 0.1", cost.Value < 0.1)
			rate.setTarget("at least 1", rate.Value >= 1)
		}
		ratios = append(ratios, share, cost, rate)
	}
	return ratios
}
