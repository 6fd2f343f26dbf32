package acceptance

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// runOnCluster runs test in parallel with other tests, on virtual time, with three nodes.
func runOnCluster(t *testing.T, policies string, test func(*testing.T, *testcluster.Cluster)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) { test(t, testcluster.NewCluster(t, policies, testcluster.WithNodes(3))) })
}

// A client makes requests through one edge or at one node. The responses of every API are converted to
// the fields Allowed, Reason, Remaining, RemainingIsEstimate and RetryAfter.
type client func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error)

// An api is a way to reach the cluster.
type api struct {
	name string
	// newClient returns the client with the given index, which is a new edge or a connection to a node.
	newClient func(c *testcluster.Cluster, index int) client
	// atNodes is true if clients connect to nodes, so that three clients are as good as any number.
	atNodes bool
	// debits is true if the API needs a token budget.
	debits bool
	// inRegions is true if consecutive clients are in different regions, which have one node each.
	inRegions bool
	// federated is true if the policies have a federated block, so that regions also decide checks.
	federated bool
}

// outerPolicy is the second part of every stack. It has so many credits that it denies nothing.
const outerPolicy = "outer"

// envoyDomain has a descriptor for each policy, with the policy's name as its key.
const envoyDomain = "shop"

var (
	sdk = api{name: "SDK", newClient: func(c *testcluster.Cluster, _ int) client { return limiterClient(c.NewEdge()) }}

	sdkStack = api{name: "SDK stack", newClient: func(c *testcluster.Cluster, _ int) client {
		e := c.NewEdge()
		return func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error) {
			d, err := edge.CheckAll(ctx,
				edge.Part{Limiter: e.Limiter(outerPolicy), Key: "all"}, edge.Part{Limiter: e.Limiter(policy), Key: key, Cost: cost})
			return d.Decision, err
		}
	}}

	sdkMeter = api{name: "SDK meter", debits: true, newClient: func(c *testcluster.Cluster, _ int) client {
		e := c.NewEdge()
		return func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error) {
			return e.Meter(policy).Check(ctx, key, cost)
		}
	}}

	contractCheck = api{name: "Check", atNodes: true, newClient: func(c *testcluster.Cluster, i int) client { return checkClient(c, i) }}

	contractStack = api{name: "Check stack", atNodes: true, newClient: func(c *testcluster.Cluster, i int) client {
		return checkClient(c, i, &throttlekitv1.Part{Policy: outerPolicy, Key: "all"})
	}}

	contractDebit = api{name: "Debit", atNodes: true, debits: true, newClient: func(c *testcluster.Cluster, i int) client {
		stub := throttlekitv1.NewRateLimiterClient(c.Nodes[i].Conn())
		return func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error) {
			res, err := stub.Debit(ctx, &throttlekitv1.DebitRequest{Policy: policy, Key: key, Tokens: cost})
			return convertDecision(res.GetDecision()), err
		}
	}}

	envoyRLS = api{name: "RLS", atNodes: true, newClient: envoyClient}

	httpCheck = api{name: "HTTP", atNodes: true, newClient: func(c *testcluster.Cluster, i int) client {
		return webClient(c.HTTPClient(), c.Nodes[i].APIURL())
	}}

	edgeProcess = api{name: "HTTP at edge processes", newClient: func(c *testcluster.Cluster, _ int) client {
		return webClient(c.HTTPClient(), c.NewEdgeProcess().APIURL())
	}}

	forwardAuth = api{name: "forward authentication", atNodes: true, newClient: proxyClient}

	grpcCharge = api{name: "Charge", atNodes: true, newClient: func(c *testcluster.Cluster, i int) client {
		return chargeClient(c, i, false)
	}}

	allAPIs = []api{sdk, sdkStack, sdkMeter, contractCheck, contractStack, contractDebit, envoyRLS, httpCheck, edgeProcess, grpcCharge}
)

// newClients returns n clients, or one for each node if the API is served by nodes.
func (a api) newClients(c *testcluster.Cluster, n int) []client {
	if a.atNodes {
		n = len(c.Nodes)
	}
	var regions []*testcluster.Cluster
	if a.inRegions {
		for _, name := range []string{"us", "eu", "ap"} {
			regions = append(regions, c.NewRegion(name, testcluster.WithRoundTrip(150*time.Millisecond)))
		}
	}
	clients := make([]client, n)
	for i := range clients {
		if a.inRegions {
			clients[i] = a.newClient(regions[i%len(regions)], 0)
		} else {
			clients[i] = a.newClient(c, i)
		}
	}
	return clients
}

func limiterClient(e *edge.Edge) client {
	return func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error) {
		return e.Limiter(policy).Check(ctx, key, cost)
	}
}

func checkClient(c *testcluster.Cluster, node int, also ...*throttlekitv1.Part) client {
	stub := throttlekitv1.NewRateLimiterClient(c.Nodes[node].Conn())
	return func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error) {
		res, err := stub.Check(ctx, &throttlekitv1.CheckRequest{Policy: policy, Key: key, Cost: cost, Also: also})
		return convertDecision(res.GetDecision()), err
	}
}

func convertDecision(d *throttlekitv1.Decision) edge.Decision {
	return edge.Decision{
		Allowed: d.GetAllowed(), Reason: edge.Reason(d.GetReason()), Remaining: d.TrueRemaining(),
		RetryAfter: time.Duration(d.TrueRetryAfterMs()) * time.Millisecond, RemainingIsEstimate: d.GetRemainingIsEstimate(),
	}
}

func chargeClient(c *testcluster.Cluster, node int, strict bool) client {
	stub := tkcoordv1.NewChargesClient(c.Nodes[node].Conn())
	return func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error) {
		part := &tkcoordv1.ChargePart{Policy: policy, Key: key, Cost: cost}
		res, err := stub.Charge(ctx, &tkcoordv1.ChargeRequest{Parts: []*tkcoordv1.ChargePart{part}, Strict: strict})
		return convertDecision(res.GetDecision()), err
	}
}

// reasonNamed returns the reason with a name such as LIMIT, or ReasonNone.
func reasonNamed(name string) edge.Reason {
	return edge.Reason(throttlekitv1.Reason_value["REASON_"+name])
}

// webClient makes checks through the HTTP API at a base URL.
func webClient(web *http.Client, url string) client {
	return func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error) {
		return postJSON(ctx, web, url+"/v1/check", fmt.Sprintf(`{"policy": %q, "key": %q, "cost": %d}`, policy, key, cost))
	}
}

// isProblem reports whether a response of the HTTP API is an error, as opposed to a result or a denial.
func isProblem(res *http.Response) bool { return res.Header.Get("Content-Type") != "application/json" }

// postJSON sends a body to an operation of a node's HTTP API that responds with a decision.
func postJSON(ctx context.Context, web *http.Client, url, body string) (edge.Decision, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader(body))
	if err != nil {
		return edge.Decision{}, err
	}
	res, err := web.Do(req)
	if err != nil {
		return edge.Decision{}, err
	}
	defer res.Body.Close()
	if isProblem(res) {
		return edge.Decision{}, errors.New(res.Status)
	}
	var d jsonv1.Decision
	err = json.NewDecoder(res.Body).Decode(&d)
	return edge.Decision{
		Allowed: d.Allowed, Reason: reasonNamed(d.Reason), Remaining: d.Remaining, RemainingIsEstimate: d.RemainingIsEstimate,
		RetryAfter: time.Duration(d.RetryAfterMs) * time.Millisecond, ResetAt: time.UnixMilli(d.ResetAtMs),
	}, err
}

// proxyClient asks a node as a reverse proxy does. Its decisions have no retry time.
func proxyClient(c *testcluster.Cluster, node int) client {
	web := c.HTTPClient()
	return func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error) {
		url := fmt.Sprintf("%s/v1/auth/%s/key=%s,cost=%d", c.Nodes[node].APIURL(), policy, key, cost)
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
		if err != nil {
			return edge.Decision{}, err
		}
		req.Header.Set("X-Forwarded-For", "127.0.0.1")
		res, err := web.Do(req)
		if err != nil {
			return edge.Decision{}, err
		}
		defer res.Body.Close()
		remaining, err := strconv.ParseInt(res.Header.Get("RateLimit-Remaining"), 10, 64)
		return edge.Decision{
			Allowed: res.StatusCode == http.StatusOK, Reason: reasonNamed(res.Header.Get("RateLimit-Reason")), Remaining: remaining,
			RemainingIsEstimate: res.Header.Get("RateLimit-Remaining-Is-Estimate") == "true",
		}, err
	}
}

func envoyClient(c *testcluster.Cluster, node int) client {
	conn := c.Nodes[node].EnvoyConn()
	return func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error) {
		req := &envoyv1.RateLimitRequest{
			Domain: envoyDomain, HitsAddend: uint32(cost),
			Descriptors: []*envoyv1.Descriptor{{Entries: []*envoyv1.Entry{{Key: policy, Value: []byte(key)}}}},
		}
		var res envoyv1.RateLimitResponse
		if err := conn.Invoke(ctx, envoyv1.ShouldRateLimit, req, &res); err != nil {
			return edge.Decision{}, err
		}
		d := edge.Decision{Allowed: res.OverallCode == envoyv1.Code_CODE_OK, Remaining: int64(res.Statuses[0].LimitRemaining)}
		metadata := res.DynamicMetadata.GetFields()
		d.Reason = reasonNamed(metadata["reason"].GetStringValue())
		d.RetryAfter = time.Duration(metadata["retry_after_ms"].GetNumberValue()) * time.Millisecond
		return d, nil
	}
}

// policyFile returns a policy file with outerPolicy, the given policies, and envoyDomain. specs maps
// each name to the policy's keys in YAML's flow style.
func policyFile(specs map[string]string) string {
	text, rules := "version: 2\npolicies:\n  "+outerPolicy+": {strategy: fixedWindow, limit: 100000000, period: 1h}\n", ""
	for name, spec := range specs {
		text += definePolicy(name, spec)
		rules += fmt.Sprintf("      %s: {policy: %[1]s, prepaid: true}\n", name)
	}
	return text + "domains:\n  " + envoyDomain + ":\n" + rules
}

// A request is one request of an open-loop workload.
type request struct {
	at     time.Duration // at is the time since the start of the workload.
	client int           // client is taken modulo the number of clients.
	key    string
	cost   int64
}

// A response is a request with its decision.
type response struct {
	request
	edge.Decision
}

// send makes each request at its time, without waiting for earlier ones, and returns the responses in
// the order of the requests. An error or a decision by the fail policy fails the test.
func send(t *testing.T, clients []client, policy string, requests []request) []response {
	responses := make([]response, len(requests))
	var pending sync.WaitGroup
	for i, r := range requests {
		pending.Add(1)
		time.AfterFunc(r.at, func() {
			defer pending.Done()
			d, err := clients[r.client%len(clients)](t.Context(), policy, r.key, r.cost)
			if err != nil || d.Reason.Undecided() {
				t.Errorf("%s: request %+v was not decided: %v, %v", policy, r, d.Reason, err)
			}
			responses[i] = response{r, d}
		})
	}
	pending.Wait()
	return responses
}

// sleepUntilMultiple sleeps until the next time that is a multiple of d.
func sleepUntilMultiple(d time.Duration) { time.Sleep(time.Until(time.Now().Truncate(d).Add(d))) }

// definePolicy returns the line of a policy file for a policy that has customers of its own.
func definePolicy(name, spec string) string {
	if strings.Contains(spec, "plans:") {
		spec += ", plansFrom: " + name
	}
	return fmt.Sprintf("  %s: {%s}\n", name, spec)
}
