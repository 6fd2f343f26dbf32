package console_test

import (
	"fmt"
	"net/url"
	"testing"
	"time"
)

const customerAnn = "/console/key?key=ann"

func TestCustomerSearch(t *testing.T) {
	run(t, 1, func(b browser) {
		b.api(1, "/v1/check", checkAnn)
		b.api(1, "/v1/check", `{"policy": "smooth", "key": "ann", "cost": 100}`)
		reader, support := b.as("reader"), b.as("support")
		for _, path := range []string{"/", "/console/policies", "/console/policy?name=db", "/console/audit", customerAnn} {
			reader.get(path).find(`<form class="search" action="(/console/key)"`)
		}
		reader.get(customerAnn).want(200, "api Allowed – 1 9 smooth Limit reached", "hourly Not in use",
			"Under the policy smooth", "!unknown")
		support.get(customerAnn).want(200, "Under the policy api", "hourly", "!smooth").find(`data-skipped-updates="(0)"`)
		support.get("/console/key?key=Ann+").want(200, "This key is unknown", "Did you mean ann", "!Allowed", "!Top up")
		support.get("/console/key?key=Bob&policy=api").want(200, "This key is unknown", "!Did you mean", "like any new key")
	})
}

// A customer who is allowed again still has the denials of all nodes.
func TestCustomerDenials(t *testing.T) {
	run(t, 3, func(b browser) {
		b.api(1, "/v1/check", `{"policy": "hourly", "key": "ann", "cost": 900}`)
		for _, n := range b.cluster.Nodes {
			b.url = n.APIURL()
			b.api(2, "/v1/check", `{"policy": "hourly", "key": "ann", "cost": 50}`)
			b.api(1, "/v1/permits/acquire", `{"policy": "jobs", "key": "ann", "permits": 2}`)
			b.api(1, "/v1/check", `{"policy": "smooth", "key": "bob", "cost": 101}`)
			b.api(1, "/v1/check", `{"policy": "trial", "key": "bob"}`)
		}
		time.Sleep(3 * time.Minute)
		reader, support := b.as("reader"), b.as("support")
		support.get(customerAnn).want(200, "hourly Allowed", "hourly window second Limit reached 6", "may be missing", "!jobs")
		reader.get(customerAnn).want(200, "jobs Limit reached 2", "!did not respond")
		reader.get("/console/key?key=bob").want(200, "smooth Cost above the limit 3", "!trial Limit reached")

		for _, n := range b.cluster.Nodes[:2] {
			n.Kill()
		}
		time.Sleep(10 * time.Second)
		b.with("Authorization: Bearer token-of-the-client", "Content-Type: application/json").do("POST", "/v1/check", checkAnn)
		support.get(customerAnn).want(503, "second Limit reached 2", "api Cluster unavailable 1", "denials are missing: n1 n2", "!unknown")
	})
}

func TestBlockAndUnblock(t *testing.T) {
	run(t, 1, func(b browser) {
		b.api(1, "/v1/keys/set", `{"policy": "api", "key": "ann", "plan": "pro"}`)
		reader, support := b.as("reader"), b.as("support")
		ann := support.get(customerAnn).want(200, "!Unblock")
		ann.submit("block", url.Values{"for": {"1h"}}).want(422)
		ann.submit("block", url.Values{"policy": {"smooth"}}).want(403)
		block := ann.submit("block", url.Values{"note": {"fraud"}}).want(200, "Block this key?", "Policies api , hourly Reason fraud")
		for _, other := range []browser{reader, support.with("Sec-Fetch-Site: cross-site")} {
			forbidden := block
			forbidden.browser = other
			forbidden.confirm().want(403)
		}
		reader.get(customerAnn).want(200, "!Key blocked", "!Block this customer")

		blocked := block.confirm().want(200, "The key was blocked", "api Key blocked pro", "hourly Key blocked", "fraud", "!tkcoord key")
		reader.get(customerAnn).want(200, "smooth Not in use")
		blocked.submit("unblock", url.Values{"policy": {"api"}}).confirm().want(200, "api Allowed pro", "hourly Key blocked")
		blocked.submit("unblock", nil).confirm().want(200, "The block was lifted", "!Key blocked")
		reader.get("/console/audit").want(200, "helpdesk support key block", "helpdesk support key unblock")

		ann.submit("block", url.Values{"policy": {"api"}, "for": {"5000"}}).confirm().want(200, "api Key blocked", "!hourly Key blocked")
		time.Sleep(6 * time.Second)
		support.get(customerAnn).want(200, "!Key blocked")

		everywhere := b.as("operator").get(customerAnn).submit("block", nil).want(200, "!Nothing changes")
		everywhere.confirm().want(200, "jobs Key blocked", "tenants Key blocked", "leased Key blocked")
	})
}

func TestPausedCustomer(t *testing.T) {
	run(t, 3, func(b browser) {
		b.api(1, "/v1/keys/pause", `{"policy": "api", "key": "ann", "duration_ms": 5000}`)
		b.api(2, "/v1/check", `{"policy": "api", "key": "ann", "wait_ms": 9000, "poll_ms": 0}`)
		for _, n := range b.cluster.Nodes {
			b.url = n.APIURL()
			b.as("reader").get(customerAnn+"&policy=api").want(200, "Paused until", "Waiting 2")
		}
		time.Sleep(6 * time.Second)
		b.as("reader").get(customerAnn+"&policy=api").want(200, "!Paused until", "!Waiting")
	})
}

func TestCustomerWithSubscription(t *testing.T) {
	run(t, 1, func(b browser) {
		b.cluster.ApplyPolicies(policies + `
  exports: { limit: 10, period: month, billingPeriods: true }
  credits: { limit: 0, period: never }
  reports: { limit: 10, period: month, plansFrom: reports, plans: { pro: { limit: 20 } },
    windows: { daily: { limit: 7, period: day } } }
`)
		b.api(1, "/v1/keys/topup", `{"policy": "credits", "key": "ann", "amount": 50, "reference": "pay-1"}`)
		b.api(1, "/v1/check", `{"policy": "credits", "key": "ann", "cost": 8}`)
		b.api(1, "/v1/keys/set", `{"policy": "reports", "key": "ann", "plan": "pro", "limit": 30}`)
		b.api(1, "/v1/check", `{"policy": "reports", "key": "ann", "cost": 7}`)
		ops := b.as("operator")
		ops.get(customerAnn+"&policy=credits").want(200, "Prepaid balance 42 after spending 8", "!Reset usage")
		reports := ops.get(customerAnn).want(200, "Exception limit 30 Plan pro", "daily Limit reached", "!tkcoord key", "!--window")
		topUp := reports.submit("topup", url.Values{"amount": {"2"}, "window": {"daily"}})
		topUp.confirm().want(200, "daily Allowed 7 2")
		b.api(1, "/v1/keys/revoke", `{"policy": "reports", "key": "ann", "reference": "`+topUp.find(`<code>(console-[^<]+)`)+`"}`)
		ops.get(customerAnn).want(200, "reports Limit reached window daily")
		ops.get("/console/key?key=bob").want(200, "credits Not in use")

		b.api(4, "/v1/check", `{"policy": "exports", "key": "ann"}`)
		time.Sleep(2 * time.Minute)
		const change = `{"policy": "exports", "key": "ann", "period_start_ms": %d, "period_end_ms": %d}`
		b.api(1, "/v1/keys/set", fmt.Sprintf(change, time.Now().UnixMilli(), time.Now().AddDate(0, 0, 7).UnixMilli()))
		ops.get(customerAnn+"&policy=exports").want(200, "Usage 0 of 10", "Last period 4 used", "Billing period 1 Jan 2000")
	})
}
