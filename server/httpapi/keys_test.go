package httpapi_test

import (
	"fmt"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

func TestKeys(t *testing.T) {
	run(t, func(c client) {
		ann := func(verb, rest string) reply {
			return c.post("/v1/keys/"+verb, `{"policy": "api", "key": "ann"`+rest+`}`)
		}
		c.post("/v1/check", `{"policy": "api", "key": "ann", "cost": 10}`).want(200, "remaining=0")
		status := c.get("/v1/key?policy=api&key=ann").want(200, "allowed=false", `reason="LIMIT"`, "used=10", `source="policy"`, "record=")
		if status.field("explanation") == "" {
			t.Errorf("no explanation in %s", status.text)
		}
		ann("set", `, "limit": 15, "note": "T-1"`).want(200, "changed=1", "status.remaining=5", `status.source="record"`)
		for range 2 {
			const gift = `{"policy": "api", "key": "ann", "amount": 3, "reference": "gift"}`
			c.with("Idempotency-Key: gift").post("/v1/keys/topup", gift).want(200, "amount=3", "repeated=")
		}
		ann("topup", `, "amount": 2, "reference": "pay"`).want(200, "amount=2", "repeated=")
		ann("topup", `, "amount": 3, "reference": "pay"`).want(422, `reason="REFERENCE_REUSED"`)
		for _, bad := range [][3]string{
			{"topup", ``, "want a unique name"},
			{"topup", `, "reference": ""`, "want a unique name"},
			{"topup", `, "reference": null`, "want a unique name"},
			{"refund", ``, "want the time in the charge's decision"},
			{"refund", `, "charged_at_ms": 0`, "want the time in the charge's decision"},
			{"refund", `, "charged_at_ms": null`, "want the time in the charge's decision"},
			{"refund", `, "charged_at_ms": -1`, "want the time of the refunded charge"},
			{"refund", `, "charged_at_ms": 9e11`, "expected an integer"},
			{"refund", `, "charged_at_ms": "900000000000"`, "expected a Unix time in milliseconds, or"},
			{"refund", `, "charged_at_ms": true`, "expected a Unix time in milliseconds, or"},
			{"refund", `, "charged_at_ms": {}`, "expected a Unix time in milliseconds, or"},
		} {
			if r := ann(bad[0], `, "amount": 2`+bad[1]).want(422); !strings.Contains(r.field("detail"), bad[2]) {
				t.Errorf("%s: got %s, want %q", r.request, r.text, bad[2])
			}
		}
		ann("revoke", `, "reference": "other"`).want(404, `reason="UNKNOWN_REFERENCE"`)
		ann("revoke", `, "reference": "pay"`).want(200, "amount=2")
		ann("refund", `, "amount": 4, "charged_at_ms": 1800000000`).want(422)
		ann("refund", `, "amount": 4, "charged_at_ms": 900000000000`).want(200, "amount=0", "window_ended=true")
		c.get("/v1/keys/topups?policy=api").want(200, `top_ups.1.reference="pay"`)
		c.get("/v1/keys/topups?policy=api&key=").want(200, "top_ups=[]")
		c.get("/v1/keys/topups?policy=api&page_token=x").want(422)
		c.wantRemaining("ann", 8)
		ann("refund", `, "amount": 4, "charged_at_ms": "now"`).want(200, "amount=4", "status.remaining=12")
		ann("reset", ``).want(200, "amount=6", "status.used=0")
		ann("set", `, "plan": "pro", "event_time_ms": 900000000001`).want(200, "status.limit=15")
		for range 2 { // The second response is the stored one.
			c.with("Idempotency-Key: late").
				post("/v1/keys/set", `{"policy": "api", "key": "ann", "plan": "", "event_time_ms": 900000000000}`).
				want(200, "changed=0", `ignored.0.fields=["plan"]`, "ignored.0.latest_event_time_ms=900000000001")
		}
		ann("unset", `, "only": ["blocked"]`).want(422)
		ann("unset", `, "window": ""`).want(422)
		ann("topup", `, "amount": 1, "reference": "other", "window": ""`).want(422)
		ann("set", `, "plan": "pro", "reference": ""`).want(422)
		for _, rest := range []string{`"unset": false`, `"unset": true, "replace": true`, `"unset": true, "note": "T-3"`} {
			c.post("/v1/keys/batch", `{"policy": "api", "changes": [{"key": "ann", "only": ["note"], `+rest+`}]}`).want(422)
		}
		ann("unset", `, "only": ["limit"]`).want(200, "status.limit=20", `status.record={"plan":"pro","note":"T-1"}`)

		ann("block", ``).want(200, "status.record.blocked=true")
		c.post("/v1/check", checkAnn).wantDenied("allowed=false", `reason="BLOCKED"`, "retry_after_ms=0")
		ann("unblock", ``).want(200, "status.allowed=true", `status.plan="pro"`)
		ann("block", `, "for_ms": 5000`).want(200, "status.allowed=false")
		time.Sleep(6 * time.Second)
		c.post("/v1/check", checkAnn).want(200, "allowed=true", "limit=20")
		ann("set", `, "unlimited": true, "replace": true`).want(200, `status.record={"unlimited":true}`)
		ann("set", `, "plan": "pro", "limit": 50, "expires_in_ms": 5000`).want(422)
		ann("set", `, "unlimited": true, "note": "T-2", "expires_in_ms": 5000`).want(200, "status.unlimited=true")
		time.Sleep(6 * time.Second)
		c.get("/v1/key?policy=api&key=ann").want(200, "limit=10")
		ann("set", `, "limit": 11`).want(200, "changed=1")
		ann("unset", `, "all": true`).want(200, "changed=1", "status.limit=10")

		for _, amount := range []string{"0", "-1", "0.5", "9223372036854775808"} {
			ann("topup", `, "reference": "other", "amount": `+amount).want(422)
			ann("refund", `, "charged_at_ms": "now", "amount": `+amount).want(422)
			ann("set", `, "limit": `+amount).want(422)
		}
		ann("set", `, "plan": "gold"`).want(422)
		ann("set", `, "unlimited": true, "limit": 3`).want(422)
		ann("set", ``).want(422)
		c.post("/v1/keys/reset", `{"policy": "none", "key": "ann"}`).want(404)
		for query, status := range map[string]int{"policy=api": 422, "policy=api&key=a&key=b": 400, "policy=api&key=5%": 400} {
			c.get("/v1/key?" + query).want(status)
		}

		const batch = `{"policy": "api",
			"changes": [{"key": "b:1", "limit": 1}, {"key": "b:2", "plan": %q}, {"key": "b:3", "unset": true, "all": true}]}`
		c.post("/v1/keys/batch", fmt.Sprintf(batch, "gold")).want(422)
		c.post("/v1/keys/batch", `{"policy": "api", "dry_run": true, "changes": [{"key": "b:1", "limit": 1}]}`).want(200)
		c.get("/v1/keys?policy=api").want(200, "keys=[]")
		c.post("/v1/keys/batch", fmt.Sprintf(batch, "pro")).want(200, "changed=2")
		page := c.get("/v1/keys?policy=api&prefix=b:&page_size=1").want(200, `keys.0.key="b:1"`, "keys.1=")
		c.get("/v1/keys?policy=api&prefix=b:&page_token="+url.QueryEscape(strings.Trim(page.field("next_page_token"), `"`))).
			want(200, `keys.0.key="b:2"`, "next_page_token=")
		c.get("/v1/keys?policy=api&select=").want(400)
		c.get("/v1/keys?policy=api&select=all").want(200, `keys.0.key="ann"`)

		c.post("/v1/check", `{"policy": "double", "key": "ann"}`).want(200)
		c.get("/v1/key?policy=double&key=ann").want(200, `windows.0.window="minute"`, "windows.0.remaining=1")
		const windows = `{"policy": "double", "key": "ann", "windows": {%s}}`
		c.post("/v1/keys/set", fmt.Sprintf(windows, `"minute": {"limit": 5}`)).want(200, "status.windows.0.remaining=4")
		for _, bad := range []string{``, `"hour": {"limit": 6}`, `"minute": {"Limit": 6}`, `"minute": {"limit": 0}`, `"minute": 6`} {
			c.post("/v1/keys/set", fmt.Sprintf(windows, bad)).want(422)
		}
		c.post("/v1/keys/set", fmt.Sprintf(windows, `"minute": {}`)).want(200, "changed=1", "status.windows.0.remaining=1")

		const policy = "a/b% .c"
		for _, key := range []string{"", ".", "..", "/", "a/../b", "100%", "a%2Fb", "a b+c&d=e;f", "é", strings.Repeat("long", 100)} {
			subject := fmt.Sprintf(`{"policy": %q, "key": %q`, policy, key)
			c.post("/v1/keys/set", subject+`, "limit": 7}`).want(200, "changed=1")
			if key == "" { // Only gRPC can charge this key.
				must(throttlekitv1.NewRateLimiterClient(c.cluster.Conn()).Check(c.ctx, &throttlekitv1.CheckRequest{Policy: policy}))
			} else {
				c.post("/v1/check", subject+`}`).want(200, "remaining=6")
			}
			c.get("/v1/key?"+url.Values{"policy": {policy}, "key": {key}}.Encode()).want(200, "limit=7", "used=1")
		}
	}, testcluster.WithNodes(3))
}

// A change that removes parts must not also block its key or set an expiry.
func TestUnsetExcludesDurations(t *testing.T) {
	run(t, func(c client) {
		for _, field := range []string{"block_for_ms", "expires_in_ms"} {
			change := `{"policy": "double", "key": "ann", "unset": true, "only": ["note"], "` + field + `": 1000}`
			c.post("/v1/keys/batch", `{"changes": [`+change+`]}`).want(422)
		}
	})
}

// No absent, null or empty field selects the whole record.
func TestUnsetNeedsSelection(t *testing.T) {
	run(t, func(c client) {
		const ann = `{"policy": "double", "key": "ann"`
		unsetBothWays := func(rest string, status int, fields ...string) {
			t.Helper()
			bodies := map[string]string{"unset": ann + rest + `}`, "batch": `{"changes": [` + ann + rest + `, "unset": true}]}`}
			for path, body := range bodies {
				c.post("/v1/keys/set", ann+`, "limit": 5, "windows": {"minute": {"limit": 3}}}`).want(200)
				c.post("/v1/keys/"+path, body).want(status)
				c.get("/v1/key?policy=double&key=ann").want(200, fields...)
			}
		}
		for _, rest := range []string{
			``, `, "only": []`, `, "only": null`, `, "window": null`, `, "all": null`, `, "all": false, "only": []`,
			`, "all": true, "only": ["note"]`, `, "all": true, "window": "minute"`,
		} {
			unsetBothWays(rest, 422, "limit=5", "windows.0.limit=3")
		}
		unsetBothWays(`, "only": ["limit"], "all": false`, 200, "limit=9", "windows.0.limit=3")
		unsetBothWays(`, "only": [], "window": "minute"`, 200, "limit=5", "windows.0.limit=2")
		unsetBothWays(`, "only": [], "window": null, "all": true`, 200, "record=")
		c.post("/v1/keys/batch", `{"changes": [`+ann+`, "limit": 5, "all": true}]}`).want(422)
		c.post("/v1/keys/batch", `{"changes": [`+ann+`, "limit": 5, "only": [], "windows": {}}]}`).want(200, "changed=1")
	})
}

// Middleware refunds each part of a failed request at once, with the part's reset time.
func TestRefundOfFailedRequest(t *testing.T) {
	const sizes = "limit: 100000, plans: {pro: {limit: 200000}}, "
	run(t, func(c client) {
		for i, definition := range []string{
			"period: 1h", "period: month", "period: never", "period: 1h, overdraft: true",
			"period: 1h, windows: {day: {limit: 900000, period: 24h}}",
			"strategy: gcra, period: 2400h", "strategy: tokenBucket, period: 2400h", "strategy: leakyBucket, period: 24h, maxDelay: 1h",
			"strategy: slidingWindow, period: 1h", "strategy: slidingWindowLog, period: 1h",
		} {
			name := fmt.Sprint("p", i)
			c.post("/v1/policies", fmt.Sprintf("version: 2\npolicies: {%s: {plansFrom: %[1]s, %s}}", name, sizes+definition)).want(200)
			time.Sleep(time.Second)
			// The node leases credits for a key with many requests, and decides the last checks from that lease.
			for key, requests := range map[string]int{"quiet": 1, "busy": 30} {
				part := fmt.Sprintf(`"policy": %q, "key": %q, "plan": "pro"`, name, key)
				for range requests {
					c.post("/v1/check", `{`+part+`}`).want(200, "allowed=true")
				}
				for prefix, also := range map[string]string{"": ``, "parts.0.": `{"policy": "tokens", "key": "` + name + `"}`} {
					charged := c.post("/v1/check", `{`+part+`, "cost": 2, "also": [`+also+`]}`).want(200)
					c.post("/v1/keys/refund", `{`+part+`, "amount": 2, "charged_at_ms": `+charged.field(prefix+"charged_at_ms")+`}`).
						want(200, "amount=2")
				}
			}
		}
	}, testcluster.WithNodes(3))
}

func TestPlanOfARequestIsTheDefaultOfItsDependentParts(t *testing.T) {
	run(t, func(c client) {
		c.post("/v1/policies", `version: 2
policies:
  searches: {limit: 1, period: 1h, plans: {gold: {limit: 100}}}
  downloads: {limit: 1, period: 1h, plansFrom: searches, plans: {gold: {limit: 50}}}
  builds: {concurrency: {limit: 1, perKey: true}, plansFrom: searches, plans: {gold: {limit: 5}}}`).want(200)
		const also = `{"policy": "downloads", "key": "ann"}, {"policy": "downloads", "key": "bob"}, {"policy": "builds", "key": "ann"}`
		c.post("/v1/reservations", `{"policy": "searches", "key": "ann", "plan": "gold", "cost": 1, "also": [`+also+`]}`).
			want(200, "parts.0.limit=100", "parts.1.limit=50", "parts.2.limit=1", "parts.3.limit=1")
	})
}

func TestKeyWithUnreachableHome(t *testing.T) {
	run(t, func(c client) {
		eu, atHome := c.cluster.NewRegion("eu"), c
		atHome.http, atHome.url = eu.HTTPClient(), eu.Leader().APIURL()
		const ann = `{"policy": "tokens", "key": "ann"`
		for range 3 {
			atHome.post("/v1/check", ann+`}`).want(200, "allowed=true")
			time.Sleep(time.Second)
		}
		atHome.get("/v1/key?policy=tokens&key=ann").want(200, "used=3", `home.region="eu"`, "home.usage_age_ms=0")
		eu.Partition()
		c.post("/v1/keys/reset", ann+`}`).want(409, `reason="HOME_UNREACHABLE"`)
		c.post("/v1/keys/refund", ann+`, "amount": 1, "charged_at_ms": "now"}`).want(409, `reason="HOME_UNREACHABLE"`)
		c.post("/v1/keys/block", ann+`}`).want(200, `pending_homes=["eu"]`, "status.home.lacks_change=true")
	})
}

func TestAssumedUsageIsListedAndReleased(t *testing.T) {
	run(t, func(c client) {
		c.post("/v1/policies", "version: 2\npolicies: {small: {limit: 10, period: day, maxKeys: 1}}").want(200)
		time.Sleep(time.Second)
		c.post("/v1/check", `{"policy": "small", "key": "ann"}`).want(200)
		c.post("/v1/check", `{"policy": "small", "key": "bob", "cost": 4}`).want(200)
		c.get("/v1/key?policy=small&key=bob").want(200, "used=0", "assumed=4", "remaining=6")
		c.post("/v1/keys/release-assumed", `{"policy": "small", "dry_run": true}`).want(200, "sketch=true")
		c.get("/v1/key?policy=small&key=bob").want(200, "assumed=4")
		c.post("/v1/keys/release-assumed", `{"policy": "small"}`).want(200, "sketch=true")
		c.get("/v1/key?policy=small&key=bob").want(200, "assumed=0", "remaining=10")
		c.post("/v1/keys/release-assumed", `{"policy": "unknown"}`).want(404)
		c.get("/v1/keys?policy=small&select=all").want(200, `keys.0.key="ann"`, `incomplete.0.reason="too_many_keys"`)
	})
}

const subscriptionPolicies = `version: 2
policies:
  paid: {limit: 100, period: month, billingPeriods: true, then: credits}
  credits: {limit: 0, period: never}
`

func TestReplaceKeepsThePeriod(t *testing.T) {
	run(t, func(c client) {
		c.post("/v1/policies", subscriptionPolicies).want(200)
		start := time.Now().Add(-10 * 24 * time.Hour).UnixMilli()
		for _, end := range []int64{start + 2_000_000_000, start + 2_100_000_000} {
			const change = `{"policy": "paid", "key": "ann", "replace": true, %s}`
			c.post("/v1/keys/set", fmt.Sprintf(change, fmt.Sprintf(`"period_start_ms": %d, "period_end_ms": %d`, start, end))).want(200)
			c.post("/v1/keys/set", fmt.Sprintf(change, `"note": "n"`)).want(200, fmt.Sprint("status.record.period_end_ms=", end))
		}
	})
}

func TestDryRunRefusesWhatApplyRefuses(t *testing.T) {
	run(t, func(c client) {
		c.post("/v1/policies", subscriptionPolicies).want(200)
		for _, query := range []string{"dry_run=true", "dry_run=false"} {
			for _, line := range []string{
				"x: {limit: 1, period: month, then: Credits}", "x: {limit: 1, period: month, then: api}",
				"credits: {limit: 5, period: never}",
				"x: {limit: 1, period: month, billingPeriods: true, counter: paid}",
			} {
				c.post("/v1/policies?"+query, "version: 2\npolicies:\n  "+line).want(422)
			}
			c.do("DELETE", "/v1/policies?name=credits&"+query, "").want(422)
		}
	})
}
