package server_test

import (
	"bufio"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/httpapi"
	"github.com/tkcoord/tkcoord/server/service"
)

const batchPolicies = `
policies:
  exact: {limit: 1000000, period: 1h, leasing: never}
  busy: {limit: 1000000, period: 1h}
  small: {limit: 3, period: 1h, leasing: never}
  trial: {limit: 3, period: 1h, shadow: true}
  held: {limit: 100000, period: 1h}
  paced: {strategy: leakyBucket, limit: 1, period: 2s, maxDelay: 9s}
  paid: {limit: 10, period: month, journal: true}
  leased: {limit: 1000000, period: 1h, leasing: {}}
  smooth: {strategy: gcra, limit: 10, period: 24h}
`

// A batchSender sends batches of one sequence to an HTTP API, as the client packages do.
type batchSender struct {
	*testing.T
	// root owns the policies, and near is the cluster of the node or the edge at url.
	root, near *testcluster.Cluster
	url        string
	web        *http.Client
	epochs     []string
	number     int64
}

// runWithBatchSenders runs test for each kind of process that serves batches. Nodes and edges fail open.
func runWithBatchSenders(t *testing.T, test func(*batchSender)) {
	t.Parallel()
	nodesFailOpen := testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Fail = service.FailOpen })
	for _, place := range []string{"leader", "follower", "edge", "region", "edge in a region"} {
		t.Run(place, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				root := testcluster.NewCluster(t, batchPolicies, testcluster.WithNodes(3), nodesFailOpen)
				s := &batchSender{T: t, root: root, near: root}
				if strings.HasSuffix(place, "region") {
					s.near = root.NewRegion("eu", testcluster.WithNodes(3), testcluster.WithRoundTrip(20*time.Millisecond), nodesFailOpen)
				}
				s.web, s.url = s.near.HTTPClient(), s.near.Leader().APIURL()
				if strings.HasPrefix(place, "edge") {
					s.url = s.near.NewEdgeProcess(failOpen).APIURL()
				} else if place != "leader" {
					s.url = s.near.Nodes[(slices.Index(s.near.Nodes, s.near.Leader())+1)%3].APIURL()
				}
				s.decide(checkBody("busy", "first")) // The sequence gets its epochs.
				test(s)
			})
		})
	}
}

// A timedResult is the result of a check, with the time from the request until its line.
type timedResult struct {
	httpapi.CheckResult
	took time.Duration
}

// describe returns the reason of a decision, or the status and the reason of a problem.
func (r timedResult) describe() string {
	if r.Problem != nil {
		return fmt.Sprint(r.Problem.Status, " ", r.Problem.Reason)
	}
	return r.Decision.Reason
}

// newHeader returns the fields of the next batch, which acknowledges all earlier ones.
func (s *batchSender) newHeader() map[string]any {
	s.number++
	return map[string]any{"sequence": strings.Repeat("ab", 16), "epochs": slices.Clone(s.epochs), "number": s.number, "nonce": 7}
}

// send makes one attempt, which is the first one unless positions is given. It returns the results by their positions.
func (s *batchSender) send(header map[string]any, checks []string, positions ...int) map[int]timedResult {
	s.Helper()
	body := maps.Clone(header)
	body["first_attempt"], body["positions"] = positions == nil, positions
	body["checks"] = json.RawMessage("[" + strings.Join(checks, ",") + "]")
	text, _ := json.Marshal(body) // An invalid text fails below.
	begin := time.Now()
	res, err := s.web.Post(s.url+"/v1/checks", "application/json", strings.NewReader(string(text)))
	if err != nil || res.StatusCode != http.StatusOK {
		s.Fatalf("%.300s: got %+v, %v", text, res, err)
	}
	defer res.Body.Close()
	results, lines := map[int]timedResult{}, bufio.NewScanner(res.Body)
	for lines.Buffer(nil, 1<<20); lines.Scan(); {
		var line httpapi.CheckResults
		if err := json.Unmarshal(lines.Bytes(), &line); err != nil {
			s.Fatal(err)
		}
		for _, r := range line.Results {
			results[int(r.Position)] = timedResult{r, time.Since(begin)}
		}
	}
	if len(results) != len(checks) {
		s.Fatalf("got %d results for %d checks", len(results), len(checks))
	}
	return results
}

// decide returns the result of one check, and follows the epochs that the clusters name.
func (s *batchSender) decide(check string) timedResult {
	s.Helper()
	for range 4 {
		r := s.send(s.newHeader(), []string{check})[0]
		if r.Problem == nil || r.Problem.Reason != reason.SequenceEpoch {
			return r
		}
		for len(s.epochs) <= r.Level {
			s.epochs = append(s.epochs, "0")
		}
		s.epochs[r.Level] = r.Epoch
	}
	s.Fatalf("the sequence has no valid epochs: %v", s.epochs)
	return timedResult{}
}

// post makes a request outside any batch, and returns its status and body.
func (s *batchSender) post(path, body string) string {
	return edgeClient{t: s.T, web: s.web}.send(s.url+path, body)
}

func (s *batchSender) wantUsed(policy string, want int64) {
	s.Helper()
	if got := keyStatus(s.T, s.root, policy).Used; got != want {
		s.Errorf("the key has used %d units of %s, want %d", got, policy, want)
	}
}

// countEntries returns how many log entries the root and the near cluster apply while work runs.
func (s *batchSender) countEntries(work func()) int {
	index := func(c *testcluster.Cluster) int { return int(c.Leader().Server().Node().AppliedPosition().Index) }
	atRoot, near := index(s.root), index(s.near)
	work()
	return max(index(s.root)-atRoot, index(s.near)-near)
}

func TestRetriedBatchCountsOnce(t *testing.T) {
	runWithBatchSenders(t, func(s *batchSender) {
		header, checks := s.newHeader(), slices.Repeat([]string{checkBody("exact", "k"), checkBody("small", "k")}, 5)
		first := s.send(header, checks)
		leader := s.near.Leader()
		leader.Kill()
		leader.Start()
		time.Sleep(5 * time.Second)
		if !strings.Contains(s.Name(), "edge") {
			s.url = s.near.Nodes[2].APIURL()
		} else {
			s.url = s.near.NewEdgeProcess().APIURL()
		}
		for position, check := range checks {
			got, want := s.send(header, []string{check}, position)[position], first[position]
			if got.describe() != want.describe() || got.Decision.Remaining != want.Decision.Remaining {
				s.Errorf("the retry of check %d got %+v, want %+v", position, got.Decision, want.Decision)
			}
		}
		s.wantUsed("exact", 5)
		s.wantUsed("small", 3)

		s.decide(checkBody("exact", "other")) // This acknowledges the batch, so no fail mode may admit a delayed copy.
		if got := s.send(header, checks[:1], 0)[0]; got.Problem == nil || got.Problem.Reason != reason.BatchReused {
			s.Errorf("a copy of an acknowledged batch got %s", got.describe())
		}
		s.wantUsed("exact", 5)
	})
}

func TestChecksOfABatchAreIndependent(t *testing.T) {
	runWithBatchSenders(t, func(s *batchSender) {
		// A silent edge holds credits of one key, so a check for all of its units waits for a recall.
		holder := s.root.NewEdge()
		for range 100 {
			if _, err := holder.Limiter("held").Check(s.Context(), "k", 1); err != nil {
				s.Fatal(err)
			}
			time.Sleep(10 * time.Millisecond)
		}
		holder.Abandon()
		cases := []struct{ check, want string }{
			{fmt.Sprintf(`{"policy": "held", "key": "k", "cost": %d}`, keyStatus(s.T, s.root, "held").Remaining), "LEASED_ELSEWHERE"},
			{checkBody("exact", "k"), "NONE"},
			{checkBody("missing", "k"), "404 UNKNOWN_POLICY"},
			{`{"policy": "exact", "key": "k", "cost": 0}`, "422 INVALID"},
			{`{"policy": "exact", "key": "k", "typo": 1}`, "422 INVALID"},
			{`{"policy": "exact", "key": "k", "wait_ms": 5}`, "422 INVALID"},
			{`{"policy": "exact", "key": "k", "key": "other"}`, "400 INVALID"},
			{`{"policy": "exact", "key": "k", "plan": "unknown"}`, "422 UNKNOWN_PLAN"},
			{`7`, "422 INVALID"},
			{`{"policy": "exact", "key": "k", "also": [{"policy": "small", "key": "k", "cost": 4}]}`, "TOO_LARGE"},
			{`{"policy": "exact", "key": "` + strings.Repeat("long", 1000) + `"}`, "NONE"},
		}
		var checks []string
		for _, c := range cases {
			checks = append(checks, c.check)
		}
		for i, r := range s.send(s.newHeader(), checks) {
			if isSlow := r.took > 500*time.Millisecond; r.describe() != cases[i].want || isSlow != (i == 0) {
				s.Errorf("%.80s: got %s after %v, want %s", checks[i], r.describe(), r.took, cases[i].want)
			}
		}
		s.wantUsed("exact", 1)
	})
}

func TestBatchedCheckHasTheHeadersAndThePlaceOfACheck(t *testing.T) {
	runWithBatchSenders(t, func(s *batchSender) {
		for range 3 {
			s.decide(checkBody("small", "k"))
		}
		denial := s.decide(checkBody("small", "k"))
		if h := denial.Headers; h["RateLimit-Policy"] != `"small";q=3;w=3600` || h["RateLimit-Remaining"] != "0" || h["Retry-After"] == "" {
			s.Errorf("a denial has the headers %v", h)
		}
		s.decide(checkBody("paced", "k"))
		wait := s.decide(checkBody("paced", "k")).Decision.Wait
		if wait == nil || !wait.Queued {
			s.Fatalf("a check under a leaky bucket has the status %+v, want a place in the queue", wait)
		}
		body := fmt.Sprintf(`{"policy": "paced", "key": "k", "arrival_us": %d, "wait_ms": %d`, wait.ArrivalUs, wait.WaitMs)
		if got := s.post("/v1/check", body+`, "poll_ms": 0}`); !strings.HasPrefix(got, `429 {"allowed":false`) {
			s.Errorf("a check that is still queued got %s", got)
		}
		if got := s.post("/v1/check", body+`}`); !strings.HasPrefix(got, `200 {"allowed":true`) {
			s.Errorf("the check has not got its turn: %s", got)
		}
	})
}

// First attempts are answered like plain checks, whether they are in a batch or have a request ID.
func TestFirstAttemptsStayOutOfTheLog(t *testing.T) {
	runWithBatchSenders(t, func(s *batchSender) {
		const checks = 200
		ids := 0
		for way, check := range map[string]func(fields string){
			"batch": func(fields string) { s.decide("{" + fields + "}") },
			"request ID": func(fields string) {
				ids++
				s.post("/v1/check", fmt.Sprintf(`{%s, "request_id": "%d", "first_attempt": true}`, fields, ids))
			},
		} {
			for _, format := range []string{
				`"policy": "busy", "key": %q`, `"policy": "small", "key": %q`,
				`"policy": "busy", "key": %q, "also": [{"policy": "trial", "key": "k"}]`,
			} {
				fields := fmt.Sprintf(format, way)
				flood := func() {
					for range checks {
						check(fields)
						time.Sleep(4 * time.Millisecond)
					}
				}
				flood() // The key earns its lease, or uses up its limit.
				flood()
				if got := s.countEntries(flood); got > checks/2 {
					s.Errorf("%d checks of %s with a %s have made %d log entries", checks, fields, way, got)
				}
			}
		}
		strict := func() {
			for range 20 {
				s.decide(`{"policy": "busy", "key": "batch", "strict": true}`)
			}
		}
		if got := s.countEntries(strict); got < 20 {
			s.Errorf("20 strict checks have made only %d log entries", got)
		}
	})
}

func TestRequestIDCountsOnce(t *testing.T) {
	runWithBatchSenders(t, func(s *batchSender) {
		const check = `{"policy": "small", "key": "k", "cost": 3, "request_id": "a"`
		s.post("/v1/check", check+`, "first_attempt": true}`)
		s.post("/v1/check", `{"policy": "small", "key": "k", "cost": 3}`) // This denial is cached, and must not answer the retry.
		if got := s.post("/v1/check", check+"}"); !strings.HasPrefix(got, `200 {"allowed":true`) {
			s.Errorf("the retry got %s", got)
		}
		for range 2 {
			s.post("/v1/check", `{"policy": "exact", "key": "k", "request_id": "b"}`)
		}
		for body, want := range map[string]int{checkBody("exact", "k"): 200, `{"policy": "exact", "key": "k", "request_id": "b"}`: 422} {
			req, _ := http.NewRequestWithContext(s.Context(), http.MethodPost, s.url+"/v1/check", strings.NewReader(body))
			req.Header.Set("Idempotency-Key", "b") // It has a scope of its own.
			res, err := s.web.Do(req)
			if err != nil || res.StatusCode != want {
				s.Fatalf("%s with an idempotency key: got %+v, %v, want the status %d", body, res, err, want)
			}
			res.Body.Close()
		}
		s.wantUsed("exact", 2)
	})
}

func TestCheckIsDecidedWithoutRoomToRememberIt(t *testing.T) {
	runWithBatchSenders(t, func(s *batchSender) {
		s.decide(checkBody("exact", "k"))
		if _, err := s.root.Leader().Server().Node().Propose(s.Context(), fsm.SetBounds{MaxStateBytes: 1}); err != nil {
			s.Fatal(err)
		}
		results := s.send(s.newHeader(), slices.Repeat([]string{checkBody("exact", "k")}, 2))
		if got := results[1].describe(); got != "429 EXHAUSTED" {
			s.Errorf("an item got %s", got)
		}
		if got := s.post("/v1/check", `{"policy": "exact", "key": "k", "request_id": "a"}`); !strings.HasPrefix(got, "200 ") {
			s.Errorf("a check with a request ID got %s", got)
		}
		const waiting = `{"policy": "exact", "key": "k", "request_id": "b", "wait_ms": 100}`
		if got := s.post("/v1/check", waiting); !strings.Contains(got, "EXHAUSTED") {
			s.Errorf("a waiting check, which needs its ID, got %s", got)
		}
		const undoable = `{"policy": "exact", "key": "k", "request_id": "c", "undoable": true}`
		if got := s.post("/v1/check", undoable); !strings.Contains(got, "EXHAUSTED") {
			s.Errorf("an undoable check, which needs its ID, got %s", got)
		}
		unremembered := 0.0
		for _, n := range s.near.Nodes {
			unremembered += metricOf(s.T, n, "tkcoord_checks_unremembered_total")
		}
		if unremembered != 1 {
			s.Errorf("the nodes have counted %v checks that they do not remember, want 1", unremembered)
		}
	})
}

// In an outage, the checks that leases pay for do not wait for the others, to which the fail mode applies.
func TestBatchInAnOutage(t *testing.T) {
	runWithBatchSenders(t, func(s *batchSender) {
		for range 1500 {
			s.decide(checkBody("busy", "k"))
			time.Sleep(2 * time.Millisecond)
		}
		for _, n := range slices.Concat(s.near.Nodes, s.root.Nodes) {
			if n.APIURL() != s.url && n.Server() != nil {
				n.Kill()
			}
		}
		results := s.send(s.newHeader(), []string{checkBody("exact", "k"), checkBody("busy", "k")})
		if r := results[1]; r.describe() != "NONE" || r.took > 100*time.Millisecond {
			s.Errorf("a leased check got %s after %v", r.describe(), r.took)
		}
		if r := results[0]; r.describe() != "UNAVAILABLE" || !r.Decision.Allowed || r.took > 5*time.Second {
			s.Errorf("a check without a lease got %s after %v, want an admission by the fail mode", r.describe(), r.took)
		}
	})
}

// The leader falls silent with a batch in flight. The edge retries the batch, and so does its caller if the election takes too long.
func TestEdgePassesABatchToAnotherNode(t *testing.T) {
	runWithEdges(t, func(t *testing.T, c *testcluster.Cluster) {
		s := &batchSender{T: t, root: c, near: c, web: c.HTTPClient(), url: c.NewEdgeProcess().APIURL()}
		s.decide(checkBody("small", "first"))
		c.Leader().Isolate()
		header, checks := s.newHeader(), []string{checkBody("small", "k")}
		if r := s.send(header, checks)[0]; r.took > 4*time.Second {
			t.Errorf("got %s after %v", r.describe(), r.took)
		}
		time.Sleep(10 * time.Second)
		if r := s.send(header, checks, 0)[0]; r.describe() != "NONE" {
			t.Errorf("the retry got %s", r.describe())
		}
		c.Heal()
		s.wantUsed("small", 1)
	})
}

// A bearerTransport adds a token to each request.
type bearerTransport struct {
	next  http.RoundTripper
	token string
}

func (b bearerTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	r = r.Clone(r.Context())
	r.Header.Set("Authorization", "Bearer "+b.token)
	return b.next.RoundTrip(r)
}

// If a caller may use only some policies, a batch refuses its checks under other policies, and still decides the remaining checks.
func TestBatchIsAuthorizedCheckByCheck(t *testing.T) {
	callers, _ := withEdgeCallers(t, false)
	runWithEdges(t, func(t *testing.T, c *testcluster.Cluster) {
		const token = "the-token-of-confined"
		web := &http.Client{Transport: bearerTransport{c.HTTPClient().Transport, token}}
		for _, s := range []*batchSender{
			{T: t, url: c.Leader().APIURL(), web: web},
			{T: t, url: c.NewEdgeProcess(withToken(token)).APIURL(), web: c.HTTPClient(), number: 100},
		} {
			s.decide(checkBody("small", "first")) // The sequence gets its epoch.
			const stack = `{"policy": "small", "key": "k", "also": [{"policy": "busy", "key": "k"}]}`
			results := s.send(s.newHeader(), []string{checkBody("busy", "k"), checkBody("small", "k"), stack})
			for position, want := range []string{"403 " + reason.Forbidden, "NONE", "403 " + reason.Forbidden} {
				if got := results[position].describe(); got != want {
					t.Errorf("%s: the check at the position %d got %s, want %s", s.url, position, got, want)
				}
			}
		}
	}, callers)
}
