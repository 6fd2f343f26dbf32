package bubble

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/memnet"
	"github.com/tkcoord/tkcoord/policy"
)

// The tests in this file send requests to every node during a storm of faults, and count the
// admissions at the clients. No window may admit more than its limit. After the storm, the clients
// must be able to use a whole window again.

const (
	limit = 20
	// budgetTime is how long the clients compete for one budget. It is the period of the policies
	// whose responses name the window, and the time between two changes of key for Envoy.
	budgetTime = 2 * time.Second
	// requestGap makes each client request the whole limit, so that every budget is exhausted.
	requestGap = budgetTime / limit
)

// A requester sends one request. If the request is admitted, it returns the name of the budget
// that was charged, and otherwise "".
type requester func(ctx context.Context) (budget string)

// Every node decides checks locally from credits that it leases.
func TestTwoTierChecks(t *testing.T) {
	const policies = `version: 2
policies:
  api: {strategy: fixedWindow, limit: 20, period: 2s, leasing: {batch: 3}}`
	countAdmissions(t, policies, func(c *cluster) ([]*cluster, []requester) {
		return []*cluster{c}, c.requesters(grpcPort, checkRequester)
	})
}

// A root and a region share one limit. Each has checks and an SDK client.
func TestRegions(t *testing.T) {
	const policies = `version: 2
policies:
  api: {strategy: fixedWindow, limit: 20, period: 2s}`
	countAdmissions(t, policies, func(root *cluster) ([]*cluster, []requester) {
		clusters := []*cluster{root, root.startRegion("eu")}
		var all []requester
		for _, c := range clusters {
			all = append(append(all, c.requesters(grpcPort, checkRequester)...), c.edgeRequester())
		}
		return clusters, all
	})
}

// Envoy's responses do not name their window, so the window is long and the key changes instead.
func TestEnvoy(t *testing.T) {
	const policies = `domain: shop
descriptors:
  - key: user
    rate_limit: {unit: year, requests_per_unit: 20}`
	countAdmissions(t, policies, func(c *cluster) ([]*cluster, []requester) {
		return []*cluster{c}, c.requesters(envoyPort, envoyRequester)
	})
}

// countAdmissions runs one test for each seed. setup receives a cluster that serves the policies,
// and returns the clusters to inject faults into, parents first, and the clients.
func countAdmissions(t *testing.T, policies string, setup func(*cluster) ([]*cluster, []requester)) {
	file, err := policy.Parse("policies", []byte(policies))
	if err != nil {
		t.Fatal(err)
	}
	for seed := *firstSeed; seed < *firstSeed+uint64(max(*seeds, 1)); seed++ {
		root := inBubble(t, seed, func(root *cluster) {
			root.swarm.policies, root.swarm.faults = file.Policies, faultsWithConstantLimit()
			root.boot()
			clusters, requesters := setup(root)
			budgets, admitted := root.runClients(clusters, requesters)
			t.Logf("seed %d: %d admissions from %d budgets under %d faults", seed, admitted, budgets, root.stats.Faults)
			for _, c := range clusters {
				c.shutDown()
			}
			for _, c := range clusters[1:] {
				root.violations = append(root.violations, c.violations...)
			}
		})
		for _, v := range root.violations {
			t.Errorf("seed %d: %s", seed, v)
		}
	}
}

// runClients sends requests during one fault phase and the quiet phase after it, and checks the
// admissions.
func (c *cluster) runClients(clusters []*cluster, requesters []requester) (budgets, total int) {
	var mu sync.Mutex
	admitted := make(map[string]int)
	var exhausted time.Time // exhausted is when a budget last reached the limit.

	ctx, cancel := context.WithCancel(context.Background())
	var clients, storms sync.WaitGroup
	for _, request := range requesters {
		clients.Go(func() {
			for sleep(ctx, c.gap(requestGap)) == nil {
				attempt, cancel := context.WithTimeout(ctx, time.Second)
				budget := request(attempt)
				cancel()
				if budget == "" {
					continue
				}
				mu.Lock()
				admitted[budget]++
				if admitted[budget] == limit {
					exhausted = time.Now()
				}
				mu.Unlock()
			}
		})
	}
	for _, cluster := range clusters {
		storms.Go(cluster.weather)
	}
	storms.Wait()
	for _, cluster := range clusters {
		cluster.healAndWait(nil)
	}
	healed := time.Now()
	recovered := func() bool {
		mu.Lock()
		defer mu.Unlock()
		return exhausted.After(healed)
	}
	for !recovered() && time.Since(healed) < recoveryTimeout {
		time.Sleep(budgetTime)
	}
	cancel()
	clients.Wait()

	if !recovered() {
		c.violated("no budget was used up within %v after the storm", recoveryTimeout)
	}
	for budget, n := range admitted {
		total += n
		if n > limit {
			c.violated("budget %s admitted %d requests, want at most %d", budget, n, limit)
		}
	}
	return len(admitted), total
}

// faultsWithConstantLimit returns all faults except the one that changes a limit, and the one that
// needs the cluster's own clients.
func faultsWithConstantLimit() []fault {
	return slices.DeleteFunc(slices.Clone(allFaults), func(f fault) bool { return f.name == "limit" || f.name == "cut clients" })
}

// startRegion boots a region of c on the same network. Its faults include a partition from c.
func (c *cluster) startRegion(name string) *cluster {
	region := &cluster{
		name: name, subnet: c.subnet + 2, parent: c, dir: filepath.Join(c.dir, name), swarm: c.swarm, net: c.net,
		log: c.log.With("region", name), began: c.began, rnd: rand.New(rand.NewPCG(uint64(c.draw(1<<62)), 1)),
	}
	region.swarm.policies = nil
	region.swarm.faults = append(slices.Clone(c.swarm.faults), fault{"cut the parent", (*cluster).cutParent})
	for i := range members {
		region.members = append(region.members, region.newMember(i))
	}
	applied, err := c.leader().running().node.Propose(context.Background(), fsm.ChangeRegion{Action: fsm.AddRegion, Name: name})
	if err := errors.Join(err, applied.Err); err != nil {
		c.violated("add region %s: %v", name, err)
	}
	region.boot()
	return region
}

// cutParent partitions a region from its parent for a few seconds.
func (c *cluster) cutParent() {
	set := func(cut bool) {
		for _, m := range c.members {
			for _, p := range c.parent.members {
				c.net.SetCut(m.ip, p.ip, cut)
				c.net.SetCut(p.ip, m.ip, cut)
			}
		}
	}
	set(true)
	c.until(c.gap(4*time.Second), func() { set(false) })
}

// newClientHost adds the host of client i to the network.
func (c *cluster) newClientHost(i int) *memnet.Host {
	return c.net.NewHost(fmt.Sprintf("10.0.%d.%d", c.subnet+1, i+1))
}

// requesters returns one requester for each member, connected to the given port.
func (c *cluster) requesters(port string, newRequester func(*grpc.ClientConn) requester) (all []requester) {
	for _, conn := range c.dialMembers(port) {
		all = append(all, newRequester(conn))
	}
	return all
}

// dialMembers returns one connection to the given port of each member.
func (c *cluster) dialMembers(port string) (all []*grpc.ClientConn) {
	for i, address := range c.addresses(port) {
		all = append(all, c.dial(c.newClientHost(i), address))
	}
	return all
}

// dial returns a connection from a host, which shutDown closes.
func (c *cluster) dial(from *memnet.Host, address string) *grpc.ClientConn {
	conn, err := grpc.NewClient("passthrough:///"+address,
		grpc.WithContextDialer(from.Dial), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		panic(err) // The options are constant.
	}
	c.closers = append(c.closers, conn)
	return conn
}

func checkRequester(conn *grpc.ClientConn) requester {
	return func(ctx context.Context) string {
		res, err := throttlekitv1.NewRateLimiterClient(conn).Check(ctx, &throttlekitv1.CheckRequest{Policy: "api", Key: "k"})
		if err != nil || !res.Decision.Allowed {
			return ""
		}
		return fmt.Sprint(res.Decision.ResetAt)
	}
}

// openEdge opens an edge on the host of client i.
func (c *cluster) openEdge(i int) *edge.Edge {
	cfg := edge.DefaultConfig()
	cfg.Addresses, cfg.Logger, cfg.IdleAfter = c.addresses(grpcPort), c.log, c.swarm.idleAfter
	cfg.DialOptions = []grpc.DialOption{grpc.WithContextDialer(c.newClientHost(i).Dial)}
	cfg.Rates, cfg.Monotonic = c.swarm.settings.Rates, c.newOscillator().now
	e, err := edge.Open(context.Background(), cfg)
	if err != nil {
		panic(err) // Open only validates the configuration.
	}
	c.closers = append(c.closers, e)
	return e
}

// edgeRequester returns a requester that uses the SDK. It has a fixed batch, because a limit this small
// is not leased otherwise.
func (c *cluster) edgeRequester() requester {
	l := c.openEdge(members).Limiter("api")
	if err := l.SetBatch(edge.Batch{Size: 3}); err != nil {
		panic(err) // The batch is constant.
	}
	return func(ctx context.Context) string {
		d, _ := l.Check(ctx, "k", 1) // An error comes with a denial.
		if !d.Allowed {
			return ""
		}
		return fmt.Sprint(d.ResetAt.UnixMilli())
	}
}

func envoyRequester(conn *grpc.ClientConn) requester {
	return func(ctx context.Context) string {
		user := time.Now().Truncate(budgetTime).Format(time.TimeOnly)
		req := &envoyv1.RateLimitRequest{
			Domain:      "shop",
			Descriptors: []*envoyv1.Descriptor{{Entries: []*envoyv1.Entry{{Key: "user", Value: []byte(user)}}}},
		}
		res := new(envoyv1.RateLimitResponse)
		if err := conn.Invoke(ctx, envoyv1.ShouldRateLimit, req, res); err != nil || res.OverallCode != envoyv1.Code_CODE_OK {
			return ""
		}
		return user
	}
}
