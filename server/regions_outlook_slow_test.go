//go:build slow

package server_test

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/internal/wire"
)

// outlookClients sends the requests of TestOutlookMatchesCut.
type outlookClients struct {
	eu, us *testcluster.Cluster
	http   *http.Client
	edge   *edge.Edge
}

// An outlookRow is the traffic of one policy. In the specs and the requests, P stands for the name of the policy, and Q for that of a
// second one.
type outlookRow struct {
	name, spec, second string
	// pause is the time between two requests, and send reports whether the request with the number n was admitted.
	pause time.Duration
	send  outlookSender
	// cut is for how long the requests are counted, from a minute into the cut. By then the escrows have run out.
	cut        time.Duration
	wantReason string
}

type outlookSender func(ctx context.Context, c *outlookClients, policy string, n int) bool

// post sends a request to the node with the number n. KEY in the body stands for key.
func (c *outlookClients) post(ctx context.Context, to *testcluster.Cluster, n int, path, body, policy string, key int) bool {
	body = strings.NewReplacer("KEY", fmt.Sprint(key), "P", policy, "Q", policy+"-org").Replace(body)
	req, _ := http.NewRequestWithContext(ctx, http.MethodPost, to.Nodes[n%len(to.Nodes)].APIURL()+"/v1/"+path, strings.NewReader(body))
	req.Header.Set("Content-Type", "application/json")
	res, err := c.http.Do(req)
	if err != nil {
		return false
	}
	defer res.Body.Close()
	var answer struct{ Allowed, Acquired bool }
	return json.NewDecoder(res.Body).Decode(&answer) == nil && (answer.Allowed || answer.Acquired)
}

// overHTTP sends the requests of some users, each of whom takes turns among the nodes.
func overHTTP(path, body string, users int) outlookSender {
	return func(ctx context.Context, c *outlookClients, policy string, n int) bool {
		return c.post(ctx, c.eu, n/users, path, body, policy, n%users)
	}
}

const (
	oneKey     = `{"policy": "P", "key": "KEY"}`
	withOrg    = `{"policy": "P", "key": "KEY", "also": [{"policy": "Q", "key": "acme"}]}`
	monthly    = "limit: 10000000, period: month"
	balance    = "limit: 10000000, period: never"
	fallback30 = ", fallback: {limit: 30, period: 1m}"
	fallback99 = ", fallback: {limit: 99, period: 1m}"
)

// sendWithRemoteMember sends the request of a member of an organisation that has another member in the region us.
func sendWithRemoteMember(ctx context.Context, c *outlookClients, policy string, n int) bool {
	if n%5 == 0 {
		defer c.post(ctx, c.us, 0, "check", withOrg, policy, -1)
	}
	return c.post(ctx, c.eu, n, "check", withOrg, policy, n%4)
}

// sendVisit sends a request of a visitor who stays for two minutes. A new visitor arrives every 20 requests, which must be 30 s.
func sendVisit(ctx context.Context, c *outlookClients, policy string, n int) bool {
	return c.post(ctx, c.eu, n, "check", oneKey, policy, n/20+n%4)
}

func sendThroughSDK(ctx context.Context, c *outlookClients, policy string, _ int) bool {
	return c.edge.Limiter(policy).Allow(ctx, "big", 1)
}

func sendStackThroughSDK(ctx context.Context, c *outlookClients, policy string, _ int) bool {
	member, org := edge.Part{Limiter: c.edge.Limiter(policy), Key: "big"}, edge.Part{Limiter: c.edge.Limiter(policy + "-org"), Key: "acme"}
	d, _ := edge.CheckAll(ctx, member, org)
	return d.Allowed
}

func outlookRows() []outlookRow {
	const second, minute, busy = time.Second, time.Minute, time.Second / 125
	const reservation, permit = `{"policy": "P", "key": "KEY", "cost": 2}`, `{"policy": "P", "key": "KEY", "ttl_ms": 1000}`
	check, oneUser := overHTTP("check", oneKey, 4), overHTTP("check", oneKey, 1)
	return []outlookRow{
		{"home", monthly, "", second, check, minute, ""},
		{"debit", monthly + ", overdraft: true", "", second, overHTTP("debit", reservation, 4), minute, ""},
		{"over-half", "limit: 100, period: 1m" + fallback99, "", minute / 90, oneUser, minute, "over-half"},
		{"over-half-seconds", "limit: 50, period: 5s", "", second / 9, oneUser, 20 * second, "over-half"},
		{"over-half-window", monthly + ", windows: {m: {strategy: gcra, limit: 100, period: 1m, burst: 20}}", "",
			minute / 90, oneUser, minute, "over-half"},
		{"org", monthly, monthly, second, sendWithRemoteMember, minute, "no-home"},
		{"org-fallbacks", monthly + fallback30, monthly + fallback99, second, sendWithRemoteMember, minute, ""},
		{"org-unprotected", monthly + fallback30, monthly, second, sendWithRemoteMember, minute, "stack"},
		{"org-small-fallback", monthly + fallback30, monthly + fallback30, second, sendWithRemoteMember, minute, "stack"},
		{"reservation", monthly, "", second, overHTTP("reservations", reservation, 4), minute, "needs-root"},
		{"reservation-fallback", monthly + fallback99, "", second, overHTTP("reservations", reservation, 4), minute, ""},
		{"balance", balance, "", second, check, minute, "needs-root"},
		{"balance-fallback", balance + fallback30, "", second, check, minute, ""},
		{"balance-small-fallback", balance + fallback30, "", minute / 75, oneUser, minute, "over-fallback"},
		{"tenants", "limit: 6000, period: 1m, fairShare: true" + fallback30, "", second, check, minute, "over-fallback"},
		{"over-limit", "limit: 10, period: 1m" + fallback30, "", second, oneUser, minute, ""},
		{"permits", "concurrency: {limit: 50, perKey: true}", "", second, overHTTP("permits/acquire", permit, 4), minute, "needs-root"},
		{"busy", monthly, "", busy, sendThroughSDK, 5 * second, "escrow"},
		{"busy-small-fallback", monthly + fallback30, "", busy, sendThroughSDK, 30 * second, "over-fallback"},
		{"busy-fallback", monthly + ", fallback: {limit: 200, period: 1s}", "", busy, sendThroughSDK, 5 * second, ""},
		{"busy-stack", monthly + ", fallback: {limit: 200, period: 1s}", monthly, busy, sendStackThroughSDK, 5 * second, "stack"},
		{"visits", "limit: 100, period: 1m", "", 1500 * time.Millisecond, sendVisit, 14 * minute, "no-home"},
		{"visits-fallback", "limit: 100, period: 1m" + fallback30, "", 1500 * time.Millisecond, sendVisit, 3 * minute, ""},
	}
}

// admittedShare sends the requests of the row for the given time, and returns the share that was admitted. next numbers the requests.
func (r *outlookRow) admittedShare(ctx context.Context, c *outlookClients, next *int, d time.Duration) float64 {
	var admitted atomic.Int64
	var calls sync.WaitGroup
	requests := int(d / r.pause)
	for n := *next; n < *next+requests; n++ {
		calls.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, time.Second)
			defer cancel()
			if r.send(ctx, c, r.name, n) {
				admitted.Add(1)
			}
		})
		time.Sleep(r.pause)
	}
	calls.Wait()
	*next += requests
	return float64(admitted.Load()) / float64(requests)
}

// The prediction before a cut is close to the share that the clients are served in the cut, of those requests that their limits admit.
func TestOutlookMatchesCut(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const warmUp, tolerance = 4 * time.Minute, 0.1
		rows, file := outlookRows(), "version: 2\npolicies:\n  idle: {"+monthly+"}\n"
		for _, r := range rows {
			file += fmt.Sprintf("  %s: {%s}\n", r.name, r.spec)
			if r.second != "" {
				file += fmt.Sprintf("  %s-org: {%s}\n", r.name, r.second)
			}
		}
		root := testcluster.NewCluster(t, file)
		c := &outlookClients{eu: newFarRegion(root, "eu", testcluster.WithNodes(3)), us: newFarRegion(root, "us")}
		c.http, c.edge = c.eu.HTTPClient(), c.eu.NewEdge()
		healthy, inCut := make([]float64, len(rows)), make([]float64, len(rows))
		var traffic sync.WaitGroup
		for i, r := range rows {
			traffic.Go(func() {
				next := 0
				r.admittedShare(t.Context(), c, &next, warmUp-time.Minute)
				healthy[i] = r.admittedShare(t.Context(), c, &next, time.Minute)
				if r.pause < 100*time.Millisecond { // The escrow expires without requests too.
					time.Sleep(time.Minute)
				} else {
					r.admittedShare(t.Context(), c, &next, time.Minute)
				}
				inCut[i] = r.admittedShare(t.Context(), c, &next, r.cut)
			})
		}
		time.Sleep(warmUp)
		outlooks := outlooksOf(t, root)
		root.Partition()
		traffic.Wait()
		for i, r := range rows {
			o := outlooks[r.name]
			predicted, served := float64(o.GetServed())/float64(o.GetRequests()), min(1, inCut[i]/healthy[i])
			t.Logf("%-24s predicted %5.1f%% of %4d, served %5.1f%%", r.name, 100*predicted, o.GetRequests(), 100*served)
			reason, isClose := wire.OutageReasonName(o.GetMainReason()), math.Abs(predicted-served) <= tolerance
			if !isClose || reason != r.wantReason {
				t.Errorf("%s: the outlook is %v, want %.0f%% and the reason %q", r.name, o, 100*served, r.wantReason)
			}
		}
		if o := outlooks["idle"]; o != nil {
			t.Errorf("a policy without requests has the outlook %v", o)
		}
	})
}
