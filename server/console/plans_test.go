package console_test

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
)

// paidPolicies replaces the two policies that the role support may use, and adds others.
const paidPolicies = `version: 2
policies:
  api:     { limit: 10, period: month, billingPeriods: true, then: hourly }
  hourly:  { limit: 0, period: never }
  trial:   { limit: 0, period: never, plans: { pro: { limit: 5 } }, then: hourly }
  nested:  { strategy: gcra, limit: 100, period: 1s, windows: { month: { limit: 10, period: month, billingPeriods: true } } }
  tenants: { limit: 100, period: 1h, fairShare: true }
  smooth:  { strategy: gcra, limit: 100, period: 100h }
  small:   { limit: 10, period: day, maxKeys: 1 }
  leased:  { limit: 1000, period: day, fleetLeases: true }
`

// runPaid is like run, for one node with paidPolicies.
func runPaid(t *testing.T, test func(b browser)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) { test(newTokenBrowser(t, paidPolicies, 1)) })
}

// confirmForbidden checks that neither the given role nor another site can submit a confirmation page.
func (p page) confirmForbidden(role string) page {
	p.browser.t.Helper()
	for _, other := range []browser{p.browser.as(role), p.browser.with("Sec-Fetch-Site: cross-site")} {
		forbidden := p
		forbidden.browser = other
		forbidden.confirm().want(403)
	}
	return p
}

func TestSupportChangesAPeriod(t *testing.T) {
	runPaid(t, func(b browser) {
		period := func(start, end string) url.Values { return url.Values{"start": {start}, "end": {end}} }
		b.api(4, "/v1/check", checkAnn)
		b.api(3, "/v1/check", `{"policy": "nested", "key": "ann"}`)
		time.Sleep(3 * time.Minute)
		support := b.as("support")
		key := support.get(annsPage)
		for _, bad := range []url.Values{
			period("2000-01-01T00:02", ""), period("", "2000-02-01T00:00"), period("today", "tomorrow"),
			period("2000-01-01T00:02", "2000-01-01T00:01"),
		} {
			key.submit("period", bad).want(422, "Enter a start and a later end")
		}
		key.submit("period", period("2000-01-02T00:00", "2000-02-02T00:00")).want(422, "The period has not begun yet")
		support.get("/console/change?kind=period&policy=hourly&key=ann").want(422)
		support.get(customerAnn+"&policy=hourly").want(200, "!Change period")

		renewal := period("2000-01-01T00:02", "2000-01-08T12:30:15.25")
		renew := key.submit("period", renewal).confirmForbidden("reader").want(200, "its whole limit again", "Used 4, and 6 remain",
			"Window now 1 Jan 2000, 00:00:00 UTC to 1 Feb 2000", "Window afterwards 1 Jan 2000, 00:02:00 UTC to 8 Jan 2000, 12:30:15")
		support.get(annsPage).want(200, "Usage 4 of 10")
		renewed := renew.confirm().want(200, "The billing period was changed", "Usage 0 of 10", "Last period 4 used")
		renewed.find(`name="end"[^>]* value="(2000-01-08T12:30:15.25)"`)
		b.api(1, "/v1/check", checkAnn)

		remove := key.submit("period", nil).want(200, "Remove the billing period?", "follows the calendar")
		remove.confirm().want(200, "Usage 1 of 10", "!Billing period 1 Jan")
		renew.confirm().want(200, "Usage 1 of 10", "!Billing period 1 Jan")
		ops := b.as("operator")
		ops.get("/console/audit").want(200, "helpdesk support key set")
		ops.get(customerAnn+"&policy=nested").submit("period", renewal).want(200, "Window month", "Used 3, and 7 remain").
			confirm().want(200, "3 used in the last period")
	})
}

func TestOperatorReleasesAssumedUsage(t *testing.T) {
	runPaid(t, func(b browser) {
		const small, bob = "/console/policy?name=small", "/console/key?policy=small&key=bob"
		ops := b.as("operator")
		ops.get(small).want(200, "!incomplete").submit("release", nil).want(200, "Nothing to release", "!Release Cancel")
		b.api(1, "/v1/check", `{"policy": "small", "key": "ann"}`)
		b.api(1, "/v1/check", `{"policy": "small", "key": "bob", "cost": 4}`)
		ops.get("/console/key?policy=small&key=a").want(200, "Keys that begin with", "This list is incomplete")
		link := ops.get(bob).want(200, "Assumed 4").find(`href="([^"#]*)#assumed"`)
		release := ops.get(link).want(200, "This list is incomplete", "beyond maxKeys").submit("release", nil)
		release.want(200, "may use its whole limit again", "cannot be undone").confirmForbidden("reader")
		ops.get(bob).want(200, "Assumed 4")
		release.confirm().want(200, "The assumed usage was released")
		ops.get(bob).want(200, "Remaining 10", "!Assumed 4")
		ops.get("/console/audit").want(200, "ops operator policy release-assumed")

		ctx := metadata.AppendToOutgoingContext(b.t.Context(), "authorization", "Bearer token-of-the-client")
		must(throttlekitv1.NewFleetClient(b.cluster.Conn()).Reserve(ctx, &throttlekitv1.ReserveRequest{Policy: "leased", Wants: 30}))
		ops.get("/console/policy?name=leased").submit("release", nil).want(200, "Keys 1 Assumed units 30", "together by at most 30")

		support := b.as("support")
		support.get("/console/policy?name=api").want(200, "This needs the role operator", "!Release assumed usage")
		support.get("/console/change?kind=release&policy=api").want(403)
		ops.get("/console/policy?name=nested").want(200, "Release assumed usage")
		for _, name := range []string{"smooth", "tenants"} {
			ops.get("/console/policy?name="+name).want(200, "!Assumed usage")
		}
	})
}

// The page of a key offers exactly the top-ups that the cluster accepts.
func TestOfferedTopUpsAreAccepted(t *testing.T) {
	runPaid(t, func(b browser) {
		b.api(1, "/v1/keys/set", `{"policy": "nested", "key": "vip", "window": "month", "unlimited": true}`)
		b.api(1, "/v1/keys/set", `{"policy": "api", "key": "vip", "unlimited": true}`)
		ops := b.as("operator")
		for name, window := range map[string]string{"api": "", "hourly": "", "trial": "", "nested": "month", "tenants": "", "smooth": ""} {
			for _, key := range []string{"ann", "vip"} {
				isOffered := strings.Contains(ops.get("/console/key?policy="+name+"&key="+key).want(200).source, "kind=topup")
				topUp := fmt.Sprintf("/console/change?kind=topup&amount=1&policy=%s&window=%s&key=%s", name, window, key)
				result := ops.get(topUp).confirm()
				if isOffered != (result.StatusCode == http.StatusOK) {
					t.Errorf("a top-up of %s under %s has the status %d, and is offered: %t", key, name, result.StatusCode, isOffered)
				}
			}
		}
	})
}

func TestAllowanceLeadsToItsBalance(t *testing.T) {
	runPaid(t, func(b browser) {
		b.api(11, "/v1/check", checkAnn)
		support := b.as("support")
		allowance := support.get(annsPage).want(200, "Denied", "Then the balance 0 in hourly")
		allowance.submit("topup", url.Values{"amount": {"5"}}).want(200, "This adds nothing to the prepaid balance")
		allowance.submit("reset", nil).want(200, "returns nothing to the prepaid balance")
		balance := support.get(allowance.find(`href="([^"#]*)#details"><span>Top up the balance`))
		balance.submit("topup", url.Values{"amount": {"5"}}).confirm().want(200, "Prepaid balance 5")
		b.api(1, "/v1/check", checkAnn)
		support.get(annsPage).want(200, "Then the balance 4 in hourly", "Paid by the balance 1")
	})
}

func TestCustomerUnderADependentPolicy(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := newTokenBrowser(t, `version: 2
policies:
  api:     { limit: 10, period: month, billingPeriods: true, plans: { pro: { limit: 20 } } }
  exports: { limit: 1, period: month, billingPeriods: true, plans: { pro: { limit: 500 } }, plansFrom: api }
`, 1)
		time.Sleep(3 * time.Minute)
		const change = `{"policy": "api", "key": "ann", "plan": "pro", "period_start_ms": %d, "period_end_ms": %d}`
		b.api(1, "/v1/keys/set", fmt.Sprintf(change, time.Now().UnixMilli(), time.Now().Add(10*time.Minute).UnixMilli()))
		time.Sleep(5 * time.Minute)
		b.api(100, "/v1/check", `{"policy": "exports", "key": "ann"}`)
		b.api(100, "/v1/check", `{"policy": "exports", "key": "ann"}`)
		b.api(100, "/v1/check", `{"policy": "exports", "key": "ann"}`)
		ops := b.as("operator")
		ops.get(customerAnn+"&policy=exports").want(200,
			"Limit from plan pro", "Billing period 1 Jan 2000", "Runs out in 3", "Change them under api", "!Change plan", "!Change period")
		b.api(1, "/v1/keys/block", `{"policy": "api", "key": "ann", "note": "fraud"}`)
		ops.get(customerAnn+"&policy=exports").want(200, "exports Key blocked pro", "Blocked because fraud", "lift the block there")
	})
}
