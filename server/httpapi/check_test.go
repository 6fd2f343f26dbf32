package httpapi_test

import (
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge/headers"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/service"
)

func TestDecisions(t *testing.T) {
	run(t, func(c client) {
		c.post("/v1/check", checkAnn).want(200, "allowed=true", "limit=10", "remaining=9", `reason="NONE"`, "retry_after_ms=0").
			wantHeader("Content-Type", "application/json")
		// gRPC has the same count.
		must(throttlekitv1.NewRateLimiterClient(c.cluster.Conn()).Check(c.ctx, &throttlekitv1.CheckRequest{Policy: "api", Key: "ann"}))
		c.wantRemaining("ann", 8)
		c.post("/v1/check", `{"policy": "api", "key": "ann", "cost": 8}`).want(200, "allowed=true", "remaining=0")
		denied := c.post("/v1/check", checkAnn).wantDenied("allowed=false", "remaining=0", `reason="LIMIT"`)
		denied.wantDenied("reset_at_ms=" + strconv.FormatInt(time.Now().Truncate(time.Hour).Add(time.Hour).UnixMilli(), 10))
		for _, field := range []string{"retry_after_ms", "reset_after_ms"} {
			if ms := must(strconv.Atoi(denied.field(field))); ms < 3_500_000 || ms > 3_600_000 {
				t.Errorf("%s is %d, want the rest of the hour", field, ms)
			}
		}
		c.post("/v1/check", `{"policy": "api", "key": "bob", "cost": 11}`).wantDenied(`reason="TOO_LARGE"`, "retry_after_ms=0")
		c.post("/v1/check", `{"policy": "api", "key": "ann", "plan": "pro"}`).want(200, "allowed=true", "limit=20", "remaining=9")
		c.post("/v1/peek", `{"policy": "api", "key": "ann", "plan": "pro"}`).want(200, "allowed=true", "remaining=9")

		const stack = `{"policy": "api", "key": "eve", "also": [{"policy": "smooth", "key": "all", "cost": 2}]}`
		c.post("/v1/check", stack).want(200, "allowed=true", "parts.0.remaining=9", `parts.1.key="all"`, "parts.1.remaining=0")
		c.post("/v1/check", stack).wantDenied("allowed=false", `binding_policy="smooth"`, "parts.1.allowed=false")
		c.wantRemaining("eve", 9)

		c.post("/v1/debit", `{"policy": "tokens", "key": "ann", "cost": 70}`).want(200, "allowed=true", "remaining=30")
		for range 2 { // An incurred cost counts although it does not fit.
			c.post("/v1/debit", `{"policy": "tokens", "key": "ann", "cost": 70}`).want(200, "allowed=false", "remaining=0")
		}
		c.post("/v1/keys/topup", `{"policy": "tokens", "key": "ann", "amount": 200, "reference": "pay"}`).want(200)
		c.post("/v1/peek", `{"policy": "tokens", "key": "ann"}`).want(200, "remaining=90")

		// A retry counts once, at whichever node it arrives.
		for _, n := range c.cluster.Nodes {
			retry := c.with("Idempotency-Key: order-1")
			retry.url = n.APIURL()
			retry.post("/v1/check", `{"policy": "api", "key": "kim", "cost": 3}`).want(200, "allowed=true", "remaining=7")
			retry.post("/v1/check", `{"policy": "api", "key": "kim", "cost": 4}`).want(422, `reason="IDEMPOTENCY_KEY_REUSED"`)
		}
		c.wantRemaining("kim", 7)

		c.get("/v1/status").want(200, "ready=true", "deciding=true", "conditions=[]", `leader.node_id="`+c.cluster.Leader().Name+`"`,
			`members.2.gossip="alive"`, "alarms=[]")

		// Without a quorum, all requests get 503.
		for _, n := range c.cluster.Nodes {
			if n.APIURL() != c.url {
				n.Kill()
			}
		}
		time.Sleep(3 * time.Second)
		c.post("/v1/check", `{"policy": "api", "key": "kim"}`).want(503, `reason="NOT_LEADER"`).wantHeader("Retry-After", "1")
		c.post("/v1/peek", checkAnn).want(503).wantHeader("Retry-After", "1")
		c.post("/v1/permits/acquire", `{"policy": "deploy"}`).want(503)
	}, testcluster.WithNodes(3))
}

func TestBadRequestsChangeNothing(t *testing.T) {
	run(t, func(c client) {
		for rest, status := range map[string]int{
			`"cost": 0`: 422, `"cost": -1`: 422, `"cost": 1.5`: 422, `"cost": 2.0`: 422, `"cost": "1"`: 422, `"cost": 1e400`: 400,
			`"cost": 9007199254740992`: 422, `"cost": 18446744073709551617`: 422, `"cost": null`: 422, `"coast": 1`: 422,
			`"cost": 1, "Cost": -1`: 422, `"cost": -1, "cost": 1`: 400, `"limit": 100`: 422, `"plan": "gold"`: 422, `"cost": 1}{`: 400,
			`"also": [{"policy": "api", "key": "b", "cost": 0}]`: 422, `"also": [null]`: 422, "\"plan\": \"\xff\"": 400,
			`"also": [{"policy": "none", "key": "b"}]`:      404,
			`"also": [` + strings.Repeat("0,", 40e3) + `0]`: 400, `"plan": "` + strings.Repeat("x", 200e3) + `"`: 413,
		} {
			c.post("/v1/check", `{"policy": "api", "key": "ann", `+rest+`}`).want(status)
		}
		c.post("/v1/check", `{"policy": "api", "key": "ann", "cost": 0}`).want(422, `reason="INVALID"`, `errors.0.location="body.cost"`)
		c.post("/v1/check", `{"policy": "api"}`).want(422)
		c.post("/v1/check", `null`).want(422)
		c.post("/v1/check", ``).want(400)
		c.post("/v1/check", `policy=api&key=ann`).want(400)
		c.post("/v1/check?cost=5", checkAnn).want(422)
		c.post("/v1/check", `{"policy": "none", "key": "ann"}`).want(404, `reason="UNKNOWN_POLICY"`)
		c.post("/v1/check", `{"policy": "deploy", "key": "ann"}`).want(422, `reason="UNSUPPORTED"`)
		c.post("/v1/debit", `{"policy": "tokens", "key": "ann", "cost": 0}`).want(422)
		c.with("Idempotency-Key: ").post("/v1/check", checkAnn).want(422)
		c.with("Idempotency-Key: a", "Idempotency-Key: b").post("/v1/check", checkAnn).want(422)
		c.with("Content-Type: text/plain").post("/v1/check", checkAnn).want(415)
		c.with("Content-Encoding: gzip").post("/v1/check", checkAnn).want(415)
		c.get("/v1/check").want(405).wantHeader("Allow", "POST")
		for _, path := range []string{"/docs", "/v1/nothing", "/v1/check/", "//v1/check", "/v1/x/../check"} {
			c.post(path, checkAnn).want(404)
		}
		c.with("Content-Type: application/json; charset=utf-8", "Accept: text/html").wantRemaining("ann", 10)
	})
}

func TestPoliciesThatForgetUsage(t *testing.T) {
	run(t, func(c client) {
		const file = "version: 2\npolicies:\n  daily: { strategy: fixedWindow, limit: 3, period: 1d }\n"
		c.post("/v1/policies", file).want(200)
		c.post("/v1/check", `{"policy": "daily", "key": "ann"}`).want(200, "remaining=2")
		c.do("DELETE", "/v1/policies?name=daily&dry_run=true", "").
			want(200, "usage_effects.0.keys=1", "usage_effects.0.units=1", "usage_effects.0.needs_forget_usage=true")
		c.do("DELETE", "/v1/policies?name=daily", "").want(409, `reason="FORGETS_USAGE"`)
		for _, other := range []string{"true", "", "dail", "daily,other", "daily2*"} {
			c.do("DELETE", "/v1/policies?name=daily&forget_usage="+other, "").want(409, `reason="FORGETS_USAGE"`,
				`detail="the change forgets usage or key records: policy \"daily\" (keys: 1, units: 1, key records: 0); `+
					`to accept that, add [\"daily\"] to forget_usage"`)
		}
		c.post("/v1/check", `{"policy": "daily", "key": "ann"}`).want(200, "remaining=1")
		c.do("DELETE", "/v1/policies?name=daily&forget_usage=other&forget_usage=daily", "").want(200, "applied=true")
		c.do("GET", "/v1/policies?name=daily", "").want(404)
	})
}

func TestPolicies(t *testing.T) {
	run(t, func(c client) {
		c.get("/v1/policies?name=api").
			want(200, "policies.0.definition.limit=10", "policies.0.definition.plans.pro.limit=20", "policies.1=")
		c.get("/v1/policies?name=none").want(404)
		version := c.get("/v1/policies").want(200, `policies.0.name="a/b% .c"`).field("version")

		const file = "version: 2\npolicies:\n  '1': { strategy: fixedWindow, limit: 3, period: 1m }\n"
		c.post("/v1/policies?dry_run=true", file).want(200, "applied=false", `changes.0.kind="add"`, "version="+version)
		c.post("/v1/policies?dry_run", file).want(400)
		c.post("/v1/policies?expect_version=", file).want(400)
		c.post("/v1/policies?expect_version=99", file).want(409, `reason="POLICY_VERSION"`)
		c.post("/v1/policies", strings.Replace(file, "3", "-3", 1)).want(422, `errors.0.location="body:3 policies.1.limit"`)
		c.post("/v1/check", `{"policy": "1", "key": "ann"}`).want(404)
		c.with("Content-Type: application/yaml").post("/v1/policies?expect_version="+version, file).want(200, "applied=true")

		// A definition can be applied as it was read.
		definition := c.get("/v1/policies?name=1").field("policies.0.definition")
		c.post("/v1/policies", `{"version": 2, "policies": {"1": `+definition+`}}`).want(200, "applied=false", "changes=[]")
		c.do("DELETE", "/v1/policies?name=a%2Fb%25+.c", "").want(200, "applied=true", `changes.0.name="a/b% .c"`)
		c.do("DELETE", "/v1/policies?name=a%2Fb%25+.c", "").want(404)
		c.post("/v1/policies?prune=true", file).want(200, "applied=true")
		c.get("/v1/policies").want(200, `policies.0.name="1"`, "policies.1=")
		c.post("/v1/check", `{"policy": "1", "key": "ann"}`).want(200, "remaining=2")

		var concurrent sync.WaitGroup
		for _, name := range []string{"'a'", "'b'", "'c'"} {
			concurrent.Go(func() { c.post("/v1/policies", strings.Replace(file, "'1'", name, 1)).want(200, "applied=true") })
		}
		concurrent.Wait()
	}, testcluster.WithNodes(3))
}

func TestOpenAPIDocument(t *testing.T) {
	run(t, func(c client) {
		const check = "components.schemas.CheckRequest."
		doc := c.get("/openapi.json").want(200, `openapi="3.1.0"`, check+"properties.cost.minimum=1", check+"additionalProperties=false",
			`paths./v1/check.post.parameters.0.name="Idempotency-Key"`, "paths./v1/key.get.parameters.1.required=true",
			`paths./v1/check.post.responses.default.content.application/problem+json.schema.$ref="#/components/schemas/Problem"`)
		for _, after := range strings.Split(doc.text, `"#/components/schemas/`)[1:] {
			if name, _, _ := strings.Cut(after, `"`); doc.field("components.schemas."+name) == "" {
				t.Errorf("the document refers to the schema %s, which it does not have", name)
			}
		}
	})
}

// A peek has the decision of a key's status, also under a concurrency limit. A further window is not a policy.
func TestPeekOfAnyKey(t *testing.T) {
	run(t, func(c client) {
		c.post("/v1/check", `{"policy": "double", "key": "ann", "cost": 2}`).want(200, "allowed=true")
		c.post("/v1/peek", `{"policy": "double", "key": "ann"}`).want(200, "allowed=false", "limit=2", "remaining=0")
		c.post("/v1/peek", `{"policy": "double@minute", "key": "ann"}`).want(404)
		c.post("/v1/peek", `{"policy": "jobs", "key": "ann"}`).want(200, "allowed=true", "remaining=1")
		c.post("/v1/check", `{"policy": "double@minute", "key": "bob"}`).want(404)
		refused := c.post("/v1/reservations", `{"policy": "payments", "key": "ann", "cost": 1}`).want(422)
		if detail := refused.field("detail"); !strings.Contains(detail, "does not support reserve") {
			t.Errorf("the error is %s, want one that names the reservation", detail)
		}
	}, testcluster.WithNodes(3))
}

func TestDenialBecauseOfOtherKeysSaysWhatHelps(t *testing.T) {
	run(t, func(c client) {
		c.cluster.ApplyPolicies("version: 2\npolicies: {few: {limit: 1, period: 1h, maxKeys: 1, onMaxKeys: deny}}")
		c.post("/v1/check", `{"policy": "few", "key": "ann"}`).want(200, "allowed=true")
		c.post("/v1/check", `{"policy": "few", "key": "ann"}`).wantDenied(`reason="LIMIT"`, "advice=")
		advice := c.post("/v1/check", `{"policy": "few", "key": "bob"}`).wantDenied(`reason="TOO_MANY_KEYS"`).field("advice")
		if !strings.Contains(advice, "memory") || !strings.Contains(advice, "maxKeys") {
			t.Errorf("the advice is %s", advice)
		}
	})
}

func TestDenialNamesItsWindow(t *testing.T) {
	const alone = `{"policy": "double", "key": "ann"}`
	run(t, func(c client) {
		c.post("/v1/check", checkAnn).wantHeader("RateLimit-Policy", `"api";q=10;w=3600`).wantHeader("RateLimit-Remaining", "9")
		c.post("/v1/check", `{"policy": "double", "key": "ann", "cost": 2}`).want(200, "allowed=true", "window=")
		const want = `"double@minute";q=2;w=60`
		for _, path := range []string{"/v1/check", "/v1/check", "/v1/reservations"} { // The second denial is cached.
			c.post(path, alone).wantDenied(`window="minute"`).wantHeader("RateLimit-Policy", want)
		}
		c.post("/v1/peek", alone).want(200, "allowed=false", `window="minute"`).wantHeader("RateLimit-Policy", want)
		c.post("/v1/check", `{"policy": "api", "key": "ann", "also": [`+alone+`]}`).wantHeader("RateLimit-Policy", want)
		c.with("X-Forwarded-For: 192.0.2.1").get("/v1/auth/double/key=ann").wantHeader("RateLimit-Policy", want)

		limiter := c.cluster.NewEdge().Limiter("double")
		for range 2 {
			fields := headers.Structured.Of(must(limiter.Check(c.ctx, "ann", 1)), "double")
			if !slices.Contains(fields, headers.Field{Name: "RateLimit-Policy", Value: want}) {
				t.Errorf("the SDK has the headers %v, want the policy %s", fields, want)
			}
		}
	}, testcluster.WithNodes(3))
}

func TestNodeState(t *testing.T) {
	run(t, func(c client) {
		time.Sleep(time.Second)
		leader := c
		leader.url = c.cluster.Leader().APIURL()
		leader.get("/v1/health").want(200, `state="leader"`)
		leader.get("/v1/key?key=a&key=b").want(400).wantHeader("Tkcoord-Node-State", "leader")
		c.post("/v1/check", checkAnn).wantHeader("Tkcoord-Node-State", "follower")
		for _, n := range c.cluster.Nodes {
			if n.APIURL() != c.url {
				n.Kill()
			}
		}
		time.Sleep(3 * time.Second) // The node misses the leader's heartbeats.
		c.post("/v1/check", checkAnn).want(503).wantHeader("Tkcoord-Node-State", "unavailable")
		c.get("/v1/health").want(200, `state="unavailable"`)
	}, testcluster.WithNodes(3))
}

// A node that is about to stop asks its clients to leave, and has their requests decided until then.
func TestStoppingNodeIsDraining(t *testing.T) {
	run(t, func(c client) {
		node := c.cluster.Leader()
		c.url = node.APIURL()
		var stopping sync.WaitGroup
		defer stopping.Wait()
		stopping.Go(node.Stop)
		time.Sleep(time.Second)
		c.post("/v1/check", checkAnn).want(200, "allowed=true").wantHeader("Tkcoord-Node-State", "draining")
	}, testcluster.WithNodes(3), testcluster.WithServerConfig(func(cfg *server.Config) { cfg.ShutdownDelay = 3 * time.Second }))
}

func TestFailingOpenHidesNoMisspelledPlan(t *testing.T) {
	run(t, func(c client) {
		for _, n := range c.cluster.Nodes {
			if n.APIURL() != c.url {
				n.Kill()
			}
		}
		time.Sleep(10 * time.Second)
		c.post("/v1/check", `{"policy": "api", "key": "ann", "plan": "pro"}`).want(200, "allowed=true", `reason="UNAVAILABLE"`)
		c.post("/v1/check", `{"policy": "api", "key": "ann", "plan": "por"}`).want(422, `reason="UNKNOWN_PLAN"`)
	}, testcluster.WithNodes(3), testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Fail = service.FailOpen }))
}

func TestInvalidBatches(t *testing.T) {
	run(t, func(c client) {
		const header = `{"sequence": "000102030405060708090a0b0c0d0e0f", "number": 3, "nonce": 1`
		const checks = `, "checks": [` + checkAnn + `, ` + checkAnn + `]}`
		for body, status := range map[string]int{
			header + `}`:                                                    422,
			header + `, "checks": {}}`:                                      422,
			header + `, "checks": [`:                                        400,
			header + `, "checks": []` + checks:                              400,
			header + `, "typo": 1` + checks:                                 422,
			header + `, "epochs": ["x"]` + checks:                           422,
			header + `, "unacknowledged": [3]` + checks:                     422,
			header + `, "unacknowledged": [-1]` + checks:                    422,
			header + `, "positions": [1]` + checks:                          422,
			header + `, "positions": [1, 1]` + checks:                       422,
			header + `, "positions": [0, 4294967297]` + checks:              422,
			header + `, "checks": [` + strings.Repeat("{},", 1024) + `{}]}`: 422,
			`{"sequence": "0001", "number": 3, "nonce": 1` + checks:         422,
		} {
			c.post("/v1/checks", body).want(status)
		}
		c.with("Idempotency-Key: a").post("/v1/checks", header+checks).want(422)
		c.post("/v1/checks", header+`, "checks": []}`).want(200, "results=[]").wantHeader("Content-Type", "application/x-ndjson")
		c.wantRemaining("ann", 10)
	})
}
