package httpapi_test

import (
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// settlePath returns the path that settles the reservation in r.
func (r reply) settlePath() string {
	return "/v1/reservations/" + strings.Trim(r.want(200, "allowed=true").field("id"), `"`) + "/settle"
}

func TestReservationWithPermits(t *testing.T) {
	run(t, func(c client) {
		const call = `{"policy": "tokens", "key": "ann", "cost": 20, "permit_ttl_ms": 2000, "also": [{"policy": "deploy", "key": "ann"}]}`
		made := c.post("/v1/reservations", call)
		if ttl, _ := strconv.Atoi(made.field("permit_ttl_ms")); ttl < 1800 || ttl >= 2000 {
			c.t.Errorf("the permits are safe for %d ms, want a little less than 2000", ttl)
		}
		settle := made.settlePath()
		renew := strings.Replace(settle, "/settle", "/renew", 1)
		c.post(renew, `{}`).want(200, "acquired=true")
		time.Sleep(5 * time.Second)
		c.post("/v1/reservations", call).wantDenied("allowed=false", `reason="LIMIT"`)
		c.post("/v1/permits/acquire", `{"policy": "deploy"}`).wantDenied("acquired=false")
		c.post(renew, `{"ttl_ms": 30001}`).want(422)
		c.post("/v1/reservations/%FF/renew", `{}`).want(404, `reason="UNKNOWN_RESERVATION"`)
		c.post("/v1/reservations/cancel", `{"id": `+made.field("id")+`}`).want(200)
		c.post(renew, `{}`).want(200, "acquired=false", `reason="REVOKED"`)
		c.post(settle, `{"cost": 5}`).want(200)
		c.post(renew, `{}`).want(200, "acquired=false", `reason="EXPIRED"`)
		c.post("/v1/reservations", call).want(200, "allowed=true", "parts.0.remaining=80")
	})
}

func TestReservations(t *testing.T) {
	run(t, func(c client) {
		const reserve, ann = "/v1/reservations", `{"policy": "tokens", "key": "ann", "cost": 60}`
		retry := c.with("Idempotency-Key: call-1")
		settle := retry.post(reserve, ann).want(200, "remaining=40").settlePath()
		if again := retry.post(reserve, ann).settlePath(); again != settle {
			c.t.Errorf("a retry got %s, want %s", again, settle)
		}
		c.post(reserve, ann).wantDenied("allowed=false", `reason="RESERVED"`)
		for _, body := range []string{`{}`, `{"cost": -1}`, `{"costs": [-1]}`, `{"costs": [1, 2]}`, `{"cost": 1, "costs": [1]}`} {
			c.post(settle, body).want(422)
		}
		c.post("/v1/reservations/none/settle", `{"cost": 1}`).want(404, `reason="UNKNOWN_RESERVATION"`)
		c.post("/v1/reservations/%FF/settle", `{"cost": 1}`).want(404, `reason="UNKNOWN_RESERVATION"`)
		c.post("/v1/reservations/"+strings.Repeat("x", 999)+"/settle", `{"cost": 1}`).want(404, `reason="UNKNOWN_RESERVATION"`)
		for i, n := range c.cluster.Nodes {
			other := c.with()
			other.url = n.APIURL()
			other.post(settle, `{"cost": 0}`).want(200, "costs=[0]", "late=false", "repeated="+strconv.FormatBool(i > 0))
		}
		c.post(settle, `{"cost": 1}`).want(409, `reason="ALREADY_SETTLED"`)
		c.post("/v1/peek", `{"policy": "tokens", "key": "ann"}`).want(200, "remaining=100")

		const stack = `{"policy": "api", "key": "bob", "final": true, "ttl_ms": 1000, ` +
			`"also": [{"policy": "tokens", "key": "bob", "cost": 30}]}`
		c.post(c.post(reserve, stack).want(200, "parts.1.remaining=70").settlePath(), `{"cost": 10}`).want(200, "costs=[1,10]")
		c.post(c.post(reserve, stack).settlePath(), `{"costs": [1, 40]}`).want(200, "costs=[1,40]")
		settle = c.post(reserve, stack).settlePath()
		time.Sleep(2 * time.Second)
		c.post(settle, `{"cost": 25}`).want(200, "late=true", "costs=[1,25]")
		c.post(reserve, stack).wantDenied("allowed=false", `binding_policy="tokens"`, `reason="LIMIT"`)
		c.wantRemaining("bob", 7)

		settle = c.post(reserve, ann).settlePath()
		c.get("/v1/reservations?policy=tokens").want(200, `reservations.0.estimates.0.key="ann"`, "reservations.0.expired=false")
		c.get("/v1/reservations?policy=tokens&key=").want(200, "reservations=[]")
		c.post("/v1/reservations/cancel", `{"id": "`+strings.Split(settle, "/")[3]+`"}`).want(200, "costs=[0]", "canceled=true")
		c.post(settle, `{"cost": 5}`).want(200, "costs=[0]", "canceled=true", "repeated=true")

		c.post(reserve, `{"policy": "api", "key": "bob", "any_of": true}`).want(422)
		c.post(reserve, `{"policy": "api", "key": "bob", "cost": -1}`).want(422)
		c.post("/v1/check", `{"policy": "deploy", "key": "bob"}`).want(422)
		c.post(reserve, `{"policy": "none", "key": "bob"}`).want(404)
	}, testcluster.WithNodes(3))
}

func TestReservationWaitsForItsTurn(t *testing.T) {
	run(t, func(c client) {
		c.cluster.ApplyPolicies("version: 2\npolicies:\n  paced: {strategy: leakyBucket, limit: 1, period: 1s, maxDelay: 5s}\n")
		const paced = `{"policy": "paced", "key": "k", "final": true`
		for i, rest := range []string{`}`, `}`, `, "wait_ms": 0}`} {
			begin := time.Now()
			if r := c.post("/v1/reservations", paced+rest); i < 2 {
				r.want(200, "allowed=true")
			} else {
				r.wantDenied()
			}
			if waited := time.Since(begin); (waited > 900*time.Millisecond) != (i == 1) {
				c.t.Errorf("request %d waited for %v", i, waited)
			}
		}
	})
}
