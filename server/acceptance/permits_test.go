//go:build slow

package acceptance

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server/httpapi"
)

// runWithPermits runs a test on three nodes, whose policy p has the given concurrency limit.
func runWithPermits(t *testing.T, limit int, test func(*testing.T, *testcluster.Cluster), opts ...testcluster.Option) {
	t.Parallel()
	policies := fmt.Sprintf("policies: {p: {concurrency: {limit: %d}}}", limit)
	opts = append(opts, testcluster.WithNodes(3), testcluster.WithNodeRoundTrip(2*time.Millisecond))
	synctest.Test(t, func(t *testing.T) { test(t, testcluster.NewCluster(t, policies, opts...)) })
}

// runJob waits for a permit of the policy p as the client packages do, holds it for the given time, and returns its fencing token.
// The job fails the test unless it still has the permit at its end.
func runJob(t *testing.T, client *http.Client, node *testcluster.Node, job int, hold time.Duration) uint64 {
	post := func(path, body string) (permit httpapi.Permit) {
		req, _ := http.NewRequestWithContext(t.Context(), http.MethodPost, node.APIURL()+"/v1/permits/"+path, strings.NewReader(body))
		req.Header.Set("Idempotency-Key", fmt.Sprint(job))
		res, err := client.Do(req)
		if err != nil {
			t.Error(err)
			return permit
		}
		defer res.Body.Close()
		if err := json.NewDecoder(res.Body).Decode(&permit); err != nil || isProblem(res) {
			t.Errorf("job %d: %s: got %s, %v", job, path, res.Status, err)
		}
		return permit
	}
	permit := post("acquire", `{"policy": "p", "wait_ms": 90000}`)
	time.Sleep(hold)
	id := fmt.Sprintf(`{"id": %q}`, permit.ID)
	if renewed := post("renew", id); !renewed.Acquired {
		t.Errorf("job %d: got %+v, and then %+v", job, permit, renewed)
	}
	post("release", id)
	return permit.FencingToken
}

func followersOf(c *testcluster.Cluster) []*testcluster.Node {
	return slices.DeleteFunc(slices.Clone(c.Nodes), func(n *testcluster.Node) bool { return n == c.Leader() })
}

func TestThousandsWaitForPermits(t *testing.T) {
	const jobs, limit, hold = 2000, 10, 50 * time.Millisecond
	logs := raftLogs{}
	runWithPermits(t, limit, func(t *testing.T, c *testcluster.Cluster) {
		client, before, begin := c.HTTPClient(), logEntries(c), time.Now()
		var all sync.WaitGroup
		for job := range jobs {
			all.Go(func() { runJob(t, client, c.Nodes[job%len(c.Nodes)], job, hold) })
			time.Sleep(100 * time.Microsecond)
		}
		all.Wait()
		// A job needs five commands: it joins the queue, fetches its token, gets its whole TTL, renews and releases.
		commands, elapsed := float64(logs.countCommands(t, c, before))/jobs, time.Since(begin)
		t.Logf("%.2f commands for each job, in %v", commands, elapsed)
		if least := jobs / limit * hold; commands > 5.5 || elapsed < least || elapsed > least*3/2 {
			t.Errorf("want at most 5.5 commands, and little more than %v", least)
		}
	}, testcluster.WithServerConfig(logs.capture))
}

// The waiters arrive over a whole second, so the leader dies at every phase of their renewals.
func TestPermitQueueSurvivesFailover(t *testing.T) {
	runWithPermits(t, 1, func(t *testing.T, c *testcluster.Cluster) {
		client, followers, tokens := c.HTTPClient(), followersOf(c), make([]uint64, 50)
		holds := map[int]time.Duration{0: 8 * time.Second}
		var all sync.WaitGroup
		for job := range tokens {
			all.Go(func() { tokens[job] = runJob(t, client, followers[job%2], job, cmp.Or(holds[job], time.Millisecond)) })
			time.Sleep(20 * time.Millisecond)
		}
		time.Sleep(3 * time.Second)
		c.Leader().Kill()
		all.Wait()
		if !slices.IsSorted(tokens) {
			t.Errorf("the jobs got the tokens %v, want the order of their arrival", tokens)
		}
	})
}

func TestCutOffFollowerRenewsNoTicket(t *testing.T) {
	runWithPermits(t, 1, func(t *testing.T, c *testcluster.Cluster) {
		follower := followersOf(c)[0]
		client := tkcoordv1.NewEdgeClient(follower.Conn())
		req := &tkcoordv1.AcquireRequest{Policy: "p", N: 1, TtlMs: 30_000, Wait: true, WaitMs: 1000}
		for _, ticket := range []byte{1, 2, 2} {
			req.Ticket = []byte{15: ticket}
			if res, err := client.Acquire(t.Context(), req); res.GetTtlMs() == 0 {
				t.Fatalf("got %v, %v", res, err)
			}
		}
		follower.Isolate()
		if res, err := client.Acquire(t.Context(), req); err == nil {
			t.Errorf("got %v, want an error that sends the client to another node", res)
		}
	})
}
