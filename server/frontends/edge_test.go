package frontends

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// An applicationClient uses the JSON API of an edge process, which serves only the calls of applications.
type applicationClient struct{ httpClient }

func (applicationClient) offers(x keyChange) bool {
	return x.action == refundAction || x.action == resetAction
}

func (applicationClient) list(context.Context, *policySpec, selection, *string) (map[string]fields, error) {
	return nil, errNotOffered
}

// edgePolicies has what the reference does not describe. The patterns for 1 and 2 are the same, because a node and an edge get the
// same requests with keys of their own.
const edgePolicies = `
policies:
  api:
    limit: 2
    period: 1h
    plans: {pro: {limit: 4}}
    patterns: {"2001:db8:1::100/120": {limit: 3}, "2001:db8:2::100/120": {limit: 3}, "*-vip-*": {limit: 3}}
  login: {limit: 2, period: 1h, applicationRefunds: true}
  rate: {strategy: gcra, limit: 1, period: 1s, burst: 1}
  paced: {strategy: leakyBucket, limit: 2, period: 1s, maxDelay: 600ms}
  tokens: {limit: 100, period: 1h}
  lock: {concurrency: {limit: 1, perKey: true}}
domains:
  shop:
    user: {policy: api, refunds: true}
    gold: {policy: api, limit: 3}
    banned: {deny: 1m}
    pace: {policy: paced}
    estimate: {policy: tokens, reserveFor: 1m}
`

// An edgeCase is a list of requests, in which # stands for a digit that makes their keys unique. A request has one of these forms:
//
//	POST PATH BODY, optionally followed by an idempotency key
//	GET PATH, optionally followed by the client's address
//	RLS DOMAIN DESCRIPTORS, each KEY=VALUE, optionally followed by +HITS, +-HITS for a refund, or ~LIMIT for each hour
type edgeCase struct {
	name     string
	requests []string
	// want is a text that the last response contains, so that the case cannot pass because both sides fail alike.
	want string
}

func times(n int, request string) []string { return slices.Repeat([]string{request}, n) }

var longVIPKey = strings.Repeat("a", 100) + "-vip-#" + strings.Repeat("z", 100)

var edgeCases = []edgeCase{
	{"an IPv6 address has a pattern that its prefix lacks", times(4, "GET /v1/auth/api/ip 2001:db8:#::105"), "Limit:[3]"},
	{"a long key has a pattern", times(4, `POST /v1/check {"policy":"api","key":"`+longVIPKey+`"}`), `"limit":3`},
	{"a long key has a pattern in Envoy's call", times(4, "RLS shop user=x"+longVIPKey), `"requestsPerUnit":3`},
	{"a plan", times(5, `POST /v1/check {"policy":"api","key":"plan#","plan":"pro"}`), `"limit":4`},
	{"a descriptor has its own limit", times(6, "RLS shop user=own#~5"), `"requestsPerUnit":5`},
	{"a rule has its own limit", times(4, "RLS shop gold=rule#"), `"requestsPerUnit":3`},
	{"a rule denies everything", times(1, "RLS shop banned=#"), "OVER_LIMIT"},
	{"an unknown domain", times(1, "RLS other user=#"), `"overallCode":"CODE_OK"`},
	{"a refund ends a denial", append(times(3, "RLS shop user=back#"), "RLS shop user=back#+-1", "RLS shop user=back#"), "CODE_OK"},
	{"Envoy reserves an estimate", times(2, "RLS shop estimate=#+60"), "OVER_LIMIT"},
	{"a leaky bucket delays a reported cost", times(2, "RLS shop pace=#+1"), "after 500ms"},
	{"a leaky bucket delays a check", times(2, `POST /v1/check {"policy":"paced","key":"web#"}`), "after 500ms"},
	{"a check waits for its turn", times(2, `POST /v1/check {"policy":"rate","key":"#","wait_ms":5000}`), "after 1s"},
	{"a check is still queued", times(2, `POST /v1/check {"policy":"rate","key":"q#","wait_ms":5000,"poll_ms":100}`), `"queued":true`},
	{"a lock is taken", times(2, `POST /v1/permits/acquire {"policy":"lock","key":"#"}`), `"acquired":false`},
	{
		"a reset ends a denial at once",
		append(times(3, `POST /v1/check {"policy":"login","key":"#"}`),
			`POST /v1/keys/reset {"policy":"login","key":"#"}`, `POST /v1/check {"policy":"login","key":"#"}`),
		`"allowed":true`,
	},
	{"a retry counts once", times(3, `POST /v1/check {"policy":"api","key":"once#"} same#`), `"remaining":1`},
	{
		"the idempotency keys of two operations do not match",
		[]string{`POST /v1/check {"policy":"tokens","key":"two#"} both#`, `POST /v1/debit {"policy":"tokens","key":"two#","cost":5} both#`},
		`"remaining":94`,
	},
	{
		"an idempotency key is reused",
		[]string{`POST /v1/check {"policy":"api","key":"a#"} reused#`, `POST /v1/check {"policy":"api","key":"b#"} reused#`},
		"IDEMPOTENCY_KEY_REUSED",
	},
	{
		"a pause ignores its idempotency key",
		times(1, `POST /v1/keys/pause {"policy":"api","key":"paused#","duration_ms":1000} `+strings.Repeat("k", 65)), "200",
	},
	{"an unknown policy", times(1, `POST /v1/check {"policy":"apl","key":"#"}`), "UNKNOWN_POLICY"},
	{"an unknown plan", times(1, `POST /v1/check {"policy":"api","key":"#","plan":"pri"}`), "UNKNOWN_PLAN"},
	{"an unknown reservation", times(1, `POST /v1/reservations/x/settle {"cost":1}`), "UNKNOWN_RESERVATION"},
	{"a check of a lock", times(1, `POST /v1/check {"policy":"lock","key":"#"}`), "/v1/permits/acquire"},
	{"an empty domain", times(1, "RLS  user=#"), "InvalidArgument"},
}

// An edge gives the same status, headers and body as a node, after the same time. Both get each request at the same instant.
func TestEdgeRespondsLikeANode(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, edgePolicies)
		node, process := root.Nodes[0], root.NewEdgeProcess()
		sides := []rawClient{
			{webNode{root.HTTPClient(), node.APIURL()}, envoyClient{node.EnvoyConn()}},
			{webNode{root.HTTPClient(), process.APIURL()}, envoyClient{process.EnvoyConn()}},
		}
		for _, c := range edgeCases {
			var responses [2][]string
			var both sync.WaitGroup
			for i, side := range sides {
				both.Go(func() {
					for _, request := range c.requests {
						responses[i] = append(responses[i], side.describe(t, request, strconv.Itoa(i+1)))
					}
				})
			}
			both.Wait()
			for n, want := range responses[0] {
				if got := responses[1][n]; got != want {
					t.Errorf("%s: request %d:\nthe edge: %s\nthe node: %s", c.name, n+1, got, want)
				}
			}
			if last := responses[1][len(c.requests)-1]; !strings.Contains(last, c.want) {
				t.Errorf("%s: the last response lacks %s: %s", c.name, c.want, last)
			}
		}
	})
}

// A rawClient sends the requests of an edgeCase to one node or edge.
type rawClient struct {
	web   webNode
	envoy envoyClient
}

// unstableText matches what may differ between the two sides: their states, their keys and IDs, their order of arrival, and the name of
// the gRPC method in an error.
var unstableText = regexp.MustCompile(`(Tkcoord-Node-State|Content-Length):\[\w+]|"(id|reservation|key)":"[^"]*"|` +
	`"(arrival_us|fencing_token)":\d+|support (check|charge)`)

// describe sends a request whose # is replaced by digit, and returns the response and its delay.
func (c rawClient) describe(t *testing.T, request, digit string) string {
	words, start := strings.Split(strings.ReplaceAll(request, "#", digit), " "), time.Now()
	var response string
	if words[0] == "RLS" {
		response = c.askEnvoy(t, words[1], words[2:])
	} else {
		response = c.askHTTP(t, words[0], words[1], words[2:])
	}
	return fmt.Sprintf("%s after %v", unstableText.ReplaceAllString(response, "*"), time.Since(start))
}

func (c rawClient) askHTTP(t *testing.T, method, path string, rest []string) string {
	var body object
	header, extraHeader := http.Header{}, "X-Forwarded-For"
	if method == http.MethodPost {
		if err := json.Unmarshal([]byte(rest[0]), &body); err != nil {
			t.Error(err)
		}
		rest, extraHeader = rest[1:], "Idempotency-Key"
	}
	if len(rest) > 0 {
		header.Set(extraHeader, rest[0])
	}
	res, text, err := c.web.send(t.Context(), path, body, header)
	if err != nil {
		return err.Error()
	}
	return fmt.Sprint(res.StatusCode, " ", res.Header, " ", strings.TrimSpace(string(text)))
}

func (c rawClient) askEnvoy(t *testing.T, domain string, descriptors []string) string {
	req, res := &envoyv1.RateLimitRequest{Domain: domain}, new(envoyv1.RateLimitResponse)
	for _, text := range descriptors {
		text, limit, hasLimit := strings.Cut(text, "~")
		text, hits, hasHits := strings.Cut(text, "+")
		key, value, _ := strings.Cut(text, "=")
		d := &envoyv1.Descriptor{Entries: []*envoyv1.Entry{{Key: key, Value: []byte(value)}}}
		if n, _ := strconv.Atoi(hits); hasHits {
			d.HitsAddend, d.IsNegativeHits = wrapperspb.UInt64(uint64(max(n, -n))), n < 0
		}
		if n, _ := strconv.Atoi(limit); hasLimit {
			d.Limit = &envoyv1.Override{RequestsPerUnit: uint32(n), Unit: envoyv1.Unit_UNIT_HOUR}
		}
		req.Descriptors = append(req.Descriptors, d)
	}
	if err := c.envoy.conn.Invoke(t.Context(), envoyv1.ShouldRateLimit, req, res); err != nil {
		return fmt.Sprint(status.Code(err), " ", status.Convert(err).Message())
	}
	return strings.ReplaceAll(protojson.MarshalOptions{}.Format(res), " ", "") // The encoder adds spaces at random.
}

// A retry is charged once at any edge, because the edges have one name.
func TestRetryAtAnotherEdge(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := newPolicy("calls", fixedWindow, 10)
		w, q := newWorld(t, []*policySpec{p}, false), check(3, subject{keyID: keyID{p, "ann"}})
		first, _ := w.charge(call{via: w.atEdge(rootSite, httpAPI), idempotencyKey: "order-7"}, q)
		other := applicationClient{httpClient{webNode{w.root.HTTPClient(), w.root.NewEdgeProcess().APIURL()}}}
		w.expect(call{via: &frontEnd{api: httpAPI, site: rootSite, isAtEdge: true, client: other}, idempotencyKey: "order-7"}, q, first)
		w.viewEverywhere(q.parts[0].subject)
	})
}

// An edge that fails open still denies the blocked keys that it has seen, until it learns that their blocks have ended.
func TestEdgeKeepsBlocksInAnOutage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := newPolicy("calls", fixedWindow, 10) // It caches no denials.
		w := newWorld(t, []*policySpec{p}, true)
		via, subjectOf := call{via: w.atEdge(rootSite, httpAPI)}, func(key string) subject { return subject{keyID: keyID{p, key}} }
		for key, duration := range map[string]time.Duration{"forever": 0, "briefly": 20 * time.Second, "unblocked": 0} {
			w.change(w.through(httpAPI), keyChange{action: blockAction, subject: subjectOf(key), duration: duration})
			w.sleep(noticeTime)
			w.charge(via, check(1, subjectOf(key)))
		}
		w.change(w.through(httpAPI), keyChange{action: unblockAction, subject: subjectOf("unblocked")})
		w.sleep(noticeTime)
		w.root.Partition()
		admitted, blocked := fields{"allowed": true, "reason": string(reasonUnavailable)}, fields{"allowed": false, "reason": "BLOCKED"}
		for key, want := range map[string]fields{"forever": blocked, "briefly": blocked, "unblocked": admitted, "other": admitted} {
			w.expect(via, check(1, subjectOf(key)), want)
		}
		time.Sleep(20 * time.Second)
		w.expect(via, check(1, subjectOf("forever")), blocked)
		w.expect(via, check(1, subjectOf("briefly")), admitted)
	})
}

// An edge repeats no denial that a node would not: none under a policy without cacheDenials, and none of a unary call.
func TestEdgeCachesOnlyWhatANodeAllows(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cached, uncached := newPolicy("cached", fixedWindow, 4).withCachedDenials(), newPolicy("uncached", fixedWindow, 4)
		w := newWorld(t, []*policySpec{cached, uncached}, false)
		via := w.atEdge(rootSite, httpAPI)
		for _, c := range []struct {
			policy         *policySpec
			idempotencyKey string
		}{{uncached, ""}, {cached, "unary"}} {
			s := subject{keyID: keyID{c.policy, "ann"}}
			reserved := w.reserveOne(s, 3)
			w.charge(call{via: via, idempotencyKey: c.idempotencyKey}, check(2, s))
			w.settle(w.through(httpAPI), reserved, []int64{0}) // A settlement sends no notice.
			w.charge(call{via: via}, check(2, s))
		}
	})
}
