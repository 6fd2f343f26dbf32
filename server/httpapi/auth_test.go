package httpapi_test

import (
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/edge/clientip"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// wantRefusal checks that forward authentication has refused an end user's request, without a body.
func (r reply) wantRefusal(status int, reason string) reply {
	r.t.Helper()
	if r.status != status || r.text != "" {
		r.t.Errorf("%s: got the status %d and the body %q, want %d and no body", r.request, r.status, r.text, status)
	}
	return r.wantHeader("RateLimit-Reason", reason)
}

func TestForwardAuth(t *testing.T) {
	run(t, func(c client) {
		// The end user controls the query, and all headers but the last address.
		proxy := c.with("X-Forwarded-For: 203.0.113.9", "X-Forwarded-For: 203.0.113.8, 192.0.2.1", "X-Real-Ip: 203.0.113.7",
			"Idempotency-Key: again", "Origin: https://shop.example", "Sec-Fetch-Site: cross-site", "Authorization: Bearer user",
			"Content-Type: text/plain")
		const path = "/v1/auth/api/ip,cost=5?cost=0&policy=smooth&rule=key=x&%zz"
		proxy.get(path).want(200).wantHeader("RateLimit-Remaining", "5").wantHeader("RateLimit-Policy", `"api";q=10;w=3600`)
		proxy.get(path).want(200).wantHeader("RateLimit-Remaining", "0").wantHeader("Retry-After", "")
		denied := proxy.get(path).wantRefusal(429, "LIMIT")
		if !strings.HasPrefix(denied.header.Get("Retry-After"), "3") {
			t.Errorf("Retry-After is %q, want the rest of the hour", denied.header.Get("Retry-After"))
		}
		proxy.get("/v1/auth/api/ip,deny=403").wantRefusal(403, "LIMIT")
		c.wantRemaining("192.0.2.1", 0)
		proxy.get("/v1/auth/api/ip,hops=2").want(200)
		c.wantRemaining("203.0.113.8", 9)
		c.with("X-Forwarded-For: 2001:db8::1").get("/v1/auth/api/ip").want(200)
		c.wantRemaining("2001:db8::", 9)
		for _, address := range []string{"2001:db8:0:100::1", "2001:db8:0:1ff::2", "2001:db8:0:200::1", "::ffff:192.0.2.7"} {
			c.with("X-Forwarded-For: " + address).get("/v1/auth/api/ip,ipv6=56").want(200)
		}
		c.wantRemaining("2001:db8:0:100::", 8)
		c.wantRemaining("192.0.2.7", 9)

		const byHeader = "/v1/auth/api/header=x-api-key"
		proxy.with("X-Api-Key: ann").get(byHeader+",plan=pro").want(200).wantHeader("RateLimit-Limit", "20")
		for _, headers := range [][]string{{}, {"X-Api-Key: "}, {"X-Api-Key: ann", "X-Api-Key: bob"}, {"X-Api-Key: \xff"}} {
			proxy.with(headers...).get(byHeader).wantRefusal(401, "MISSING_KEY")
		}
		c.wantRemaining("ann", 9)
		proxy.get("/v1/auth/a%2Fb%25%20.c/key=all").want(200).wantHeader("RateLimit-Remaining", "1")

		for _, rule := range []string{
			"cost=1", "ip,cost=0", "ip,cost=-1", "ip,cost=1,cost=2", "ip,deny=200", "ip,hops=0", "ip,key=a", "ip,", "ip=1", "header=",
			"header=authorization", "key=a,hops=2", "IP", "ip,ipv6=0", "ip,ipv6=129", "header=a,ipv6=56", "ip,preflight=smooth",
			"key=a,preflight=smooth", "header=a,preflight=", "header=a,preflight=api",
		} {
			proxy.get("/v1/auth/api/" + rule).want(422)
		}
		if r := proxy.get("/v1/auth/none/ip").want(404); strings.Contains(r.text, "smooth") {
			t.Errorf("an end user is told the names of policies: %s", r.text)
		}
	})
}

// The packages for Python and TypeScript are tested with the same vectors, so all three give an address the same key.
func TestForwardAuthKeysOfAddresses(t *testing.T) {
	var keys map[string]string
	if err := json.Unmarshal(must(os.ReadFile("../../clients/testdata/addresses.json")), &keys); err != nil || len(keys) == 0 {
		t.Fatalf("cannot read the vectors: %v", err)
	}
	run(t, func(c client) {
		rule := clientip.Default()
		rule.Trust = must(clientip.Hops(1))
		charges := make(map[string]int)
		for address, key := range keys {
			if got := rule.Key("203.0.113.1:80", []string{address}); got != key {
				t.Errorf("the address %q has the key %q, want %q", address, got, key)
			}
			if strings.Contains(address, "\n") { // No header can carry this address.
				continue
			}
			c.with("X-Forwarded-For: " + address).get("/v1/auth/tokens/ip").want(200)
			charges[key]++
			c.post("/v1/peek", fmt.Sprintf(`{"policy": "tokens", "key": %q}`, key)).want(200, fmt.Sprint("remaining=", 100-charges[key]))
		}
	})
}

func TestForwardAuthChargesEveryMethod(t *testing.T) {
	run(t, func(c client) {
		for i, method := range []string{"HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PROPFIND"} {
			c.with("X-Forwarded-For: 192.0.2.1").do(method, "/v1/auth/api/ip?/../../check", checkAnn).want(200)
			c.wantRemaining("192.0.2.1", 9-i)
		}
	})
}

func TestForwardAuthLimitsPreflightsByAddress(t *testing.T) {
	run(t, func(c client) {
		const path = "/v1/auth/api/header=X-Api-Key,cost=3,plan=pro,preflight=smooth,ipv6=48"
		from := func(address string) client { return c.with("X-Forwarded-For: "+address, "X-Forwarded-Method: OPTIONS") }
		from("2001:db8:0:1::").get(path).want(200).wantHeader("RateLimit-Limit", "2")
		from("2001:db8:0:2::").get(path).want(200)
		from("2001:db8:0:3::").get(path).wantRefusal(429, "LIMIT")

		proxy := from("192.0.2.1")
		proxy.with("X-Api-Key: ann").get(path).want(200)
		c.wantRemaining("ann", 7)
		for _, headers := range [][]string{{"X-Api-Key: "}, {"X-Api-Key: ", "X-Api-Key: ann"}, {"X-Forwarded-Method: GET"}} {
			proxy.with(headers...).get(path).wantRefusal(401, "MISSING_KEY")
		}
		proxy.get("/v1/auth/api/header=X-Api-Key").wantRefusal(401, "MISSING_KEY")
		proxy.get(path).want(200).wantHeader("RateLimit-Remaining", "1")
	})
}

func TestForwardAuthMatchesTheWholeAddress(t *testing.T) {
	run(t, func(c client) {
		c.cluster.ApplyPolicies(`
policies:
  addresses:
    limit: 2
    period: day
    patterns:
      "2001:db8:0:1::5/128": {limit: 0}
      "2001:db8:0:2::/120": {unlimited: true}
      "2001:db8:0:3::": {limit: 0}
      "*::bad": {limit: 0}
`)
		for _, cluster := range []*testcluster.Cluster{c.cluster.NewRegion("eu"), c.cluster} {
			c.url = cluster.Leader().APIURL()
			for _, address := range []string{"2001:db8:0:1::5", "2001:db8:0:3::", "2001:db8:0:4::bad"} {
				c.with("X-Forwarded-For: "+address).get("/v1/auth/addresses/ip").wantRefusal(429, "TOO_LARGE")
			}
			// The neighbors have the policy's limit, of which each cluster takes one request.
			for _, address := range []string{"2001:db8:0:1::6", "2001:db8:0:2:aaaa::1", "2001:db8:0:3::1"} {
				c.with("X-Forwarded-For: "+address).get("/v1/auth/addresses/ip").want(200).wantHeader("RateLimit-Limit", "2")
			}
		}
		c.with("X-Forwarded-For: 2001:db8:0:2:bbbb::1").get("/v1/auth/addresses/ip").wantRefusal(429, "LIMIT")
		c.with("X-Forwarded-For: 2001:db8:0:2::7").get("/v1/auth/addresses/ip").want(200)
	}, testcluster.WithNodes(3))
}

func TestChangeOfAnAddressWarns(t *testing.T) {
	run(t, func(c client) {
		const subject, prefix = `{"policy": "api", "key": "2001:db8::5"`, "2001:db8::/64"
		for _, change := range [][2]string{
			{"reset"}, {"refund", `, "amount": 1, "charged_at_ms": "now"`},
			{"topup", `, "amount": 1, "reference": "r"`}, {"revoke", `, "reference": "r"`},
			{"set", `, "limit": 5`}, {"block"},
		} {
			if r := c.post("/v1/keys/"+change[0], subject+change[1]+"}").want(200); !strings.Contains(r.text, prefix) {
				t.Errorf("the response to %s does not name the prefix: %s", change[0], r.text)
			}
		}
		// The change applies to the key that it names.
		c.post("/v1/check", subject+"}").wantDenied("allowed=false")
		c.with("X-Forwarded-For: 2001:db8::5").get("/v1/auth/api/ip").want(200)
		if r := c.post("/v1/keys/block", `{"policy": "api", "key": "2001:db8::"}`).want(200); strings.Contains(r.text, "warnings") {
			t.Errorf("a block of the prefix has a warning: %s", r.text)
		}
		c.with("X-Forwarded-For: 2001:db8::5").get("/v1/auth/api/ip").wantRefusal(429, "BLOCKED")
	})
}

// A proxy or an application may build the rule from a user's name, which it escapes.
func TestEscapedValueStaysOneValue(t *testing.T) {
	run(t, func(c client) {
		proxy := c.with("X-Forwarded-For: 192.0.2.1")
		for escaped, key := range map[string]string{
			"bob%2Cplan%3Dpro": "bob,plan=pro", "eve%2cplan=pro": "eve,plan=pro", "a%252Cplan=pro": "a%2Cplan=pro",
			"a%2Fb+c%20d": "a/b+c d", "100%25": "100%",
		} {
			proxy.get("/v1/auth/api/key="+escaped+",cost=2").want(200).wantHeader("RateLimit-Limit", "10")
			c.wantRemaining(key, 8)
		}
		proxy.get("/v1/auth/api/key=ann,plan=%70ro").want(200).wantHeader("RateLimit-Limit", "20")
		proxy.get("/v1/auth/api/key%3Dann%2Cplan%3Dpro").wantDetail(422, "Percent-encode the values")
	})
}
