//go:build slow

package main

import (
	"context"
	"encoding/json"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/server/servertest"
)

const (
	day = 24 * time.Hour
	// maxDelay is how long Stripe tries to deliver an event.
	maxDelay = 3 * day

	// These are the limits in policies.yaml.
	freeLimit, proLimit, teamLimit = 100, 1000, 5000
	// quotaOfTheYear is the sum of the customer's quotas: a free month before the subscription and one after it, a trial and two
	// months of the plan pro, and ten months of the plan team.
	quotaOfTheYear = 2*freeLimit + 3*proLimit + 10*teamLimit
)

// date returns the afternoon of a day of the year in which virtual time begins. The month 13 is the next January.
func date(month time.Month, day int) time.Time {
	return time.Date(2000, month, day, 15, 0, 0, 0, time.UTC)
}

// subscriptionEnd is when the customer's cancellation takes effect.
var subscriptionEnd = date(13, 24)

// A standing is what the provider's events have given to the customer.
type standing struct {
	plan                   string
	periodStart, periodEnd int64 // in Unix seconds
	boughtUnits            int64
}

// eventsOfTheYear returns the customer's events in order, and their payments.
func eventsOfTheYear() (events []providerEvent, api paymentsAPI) {
	update := func(at time.Time, status, plan string, month time.Month) providerEvent {
		return subscriptionEvent(at, "updated", status, plan, date(month, 24), date(month+1, 24))
	}
	api = paymentsAPI{}
	pay := func(at time.Time, id string, units int) providerEvent {
		api[id] = object{"id": id, "customer": customer, "metadata": object{}}
		if units > 0 {
			api[id]["metadata"] = object{"units": strconv.Itoa(units)}
		}
		return providerEvent{at, "payment_intent.succeeded", api[id]}
	}
	dispute := func(at time.Time, kind, paymentID string) providerEvent {
		return providerEvent{at, "charge.dispute." + kind, object{"id": "dp_" + paymentID, "payment_intent": paymentID}}
	}
	refund := func(at time.Time, paymentID string, isFull bool) providerEvent {
		return providerEvent{at, "charge.refunded", object{"id": "ch_" + paymentID, "payment_intent": paymentID, "refunded": isFull}}
	}
	cancellation := update(subscriptionEnd.Add(-day), "active", "team", 12)
	cancellation.object["cancel_at_period_end"] = true

	events = []providerEvent{
		subscriptionEvent(date(1, 10), "created", "trialing", "pro", date(1, 10), date(1, 24)),
		pay(date(1, 17), "pi_trial", 4000), refund(date(1, 18), "pi_trial", false),
		pay(date(3, 1), "pi_mistake", 500), refund(date(3, 2), "pi_mistake", true),
		update(date(4, 9), "active", "pro", 3), // The customer has a new card.
		update(date(4, 10), "active", "team", 3),
		pay(date(6, 5), "pi_stolen", 3000), dispute(date(6, 6), "funds_withdrawn", "pi_stolen"),
		update(date(7, 24).Add(2*time.Hour), "past_due", "team", 7), update(date(7, 26), "active", "team", 7),
		pay(date(9, 1), "pi_invoice", 0), dispute(date(9, 2), "funds_withdrawn", "pi_invoice"),
		pay(date(10, 3), "pi_won", 9000), dispute(date(10, 4), "funds_withdrawn", "pi_won"),
		dispute(date(10, 5), "funds_reinstated", "pi_won"),
		pay(date(11, 3), "pi_goodwill", 700), dispute(date(11, 4), "funds_withdrawn", "pi_goodwill"),
		dispute(date(11, 5), "funds_reinstated", "pi_goodwill"), refund(date(11, 6), "pi_goodwill", true),
		cancellation, subscriptionEvent(subscriptionEnd, "deleted", "canceled", "team", date(12, 24), subscriptionEnd),
	}
	for month := time.January; month <= time.December; month++ {
		plan := "team"
		if month < time.April {
			plan = "pro"
		}
		events = append(events, update(date(month, 24), "active", plan, month))
	}
	slices.SortFunc(events, func(a, b providerEvent) int { return a.at.Compare(b.at) })
	return events, api
}

// A step is the delivery of an event, or only a visit of the customer if event is -1.
type step struct {
	at    time.Time
	event int
}

// A year is the outcome of the customer's events and requests.
type year struct {
	// standings has the standing after the first n events, for each n at which exactly those events had arrived.
	standings map[int]standing
	// fromQuota and fromBalance are the customer's own books: how many admitted units each has paid for.
	fromQuota, fromBalance int64
}

// TestYear delivers a year of one customer's events promptly, and then late, twice and out of order. Whenever the events so far have
// arrived, the customer must stand as after a prompt delivery. The customer uses all the quota that it can get.
func TestYear(t *testing.T) {
	t.Parallel()
	events, api := eventsOfTheYear()
	prompt := runYear(t, events, api, func(int) []time.Duration { return []time.Duration{time.Second} })
	last := standing{"", date(12, 24).Unix(), subscriptionEnd.Unix(), 13000}
	if got := prompt.standings[len(events)]; got != last || prompt.fromQuota != quotaOfTheYear || prompt.fromBalance == 0 {
		t.Fatalf("a prompt delivery ends with %+v, %d units of quota and %d units spent, want %+v, %d and some units",
			got, prompt.fromQuota, prompt.fromBalance, last, quotaOfTheYear)
	}

	random, cancellation := testenv.Rand(0), len(events)-2
	for _, tt := range []struct {
		name   string
		delays func(event int) []time.Duration
		// extraQuota is not 0 if the last window ends while the cancellation is on its way.
		extraQuota int64
	}{
		{"reversed", func(i int) []time.Duration { return reversingDelays(events, i) }, teamLimit - freeLimit},
		{"random", func(i int) []time.Duration {
			delay := func(limit time.Duration) time.Duration {
				return time.Duration(1+random.Int64N(int64(limit/time.Hour)-1)) * time.Hour
			}
			if i == cancellation {
				return []time.Duration{delay(day), delay(maxDelay)}
			}
			return []time.Duration{delay(maxDelay), delay(maxDelay)}
		}, 0},
	} {
		t.Run(tt.name, func(t *testing.T) {
			late := runYear(t, events, api, tt.delays)
			for n, got := range late.standings {
				if got != prompt.standings[n] {
					t.Errorf("after %d events, the customer has %+v, and after a prompt delivery %+v", n, got, prompt.standings[n])
				}
			}
			if _, isCompared := late.standings[len(events)]; !isCompared || late.fromQuota != quotaOfTheYear+tt.extraQuota {
				t.Errorf("the quota has paid for %d units, want %d and %d more", late.fromQuota, quotaOfTheYear, tt.extraQuota)
			}
		})
	}
}

// reversingDelays returns the delays of the event i, so that events within two days of each other arrive in reverse order, and then again.
func reversingDelays(events []providerEvent, i int) []time.Duration {
	last := i
	for last+1 < len(events) && events[last+1].at.Sub(events[i].at) <= 2*day {
		last++
	}
	first := events[last].at.Sub(events[i].at) + time.Duration(2+last-i)*time.Hour
	return []time.Duration{first, first + 12*time.Hour}
}

// runYear delivers each event once after each of its delays. The leader is killed during each step. Between the steps all nodes are
// down, because virtual time passes slowly while their timers run.
func runYear(t *testing.T, events []providerEvent, api paymentsAPI, delays func(event int) []time.Duration) (y year) {
	steps := []step{{date(1, 5), -1}, {subscriptionEnd.Add(time.Hour), -1}}
	for i, e := range events {
		for _, delay := range delays(i) {
			steps = append(steps, step{e.at.Add(delay), i})
		}
	}
	slices.SortStableFunc(steps, func(a, b step) int { return a.at.Compare(b.at) })

	y.standings = make(map[int]standing)
	synctest.Test(t, func(t *testing.T) {
		c := servertest.NewCluster(t, policies, servertest.WithNodes(3), servertest.WithJournal())
		hasArrived := make([]bool, len(events)+1)
		for _, s := range steps {
			skipTo(c, s.at)
			e := openEdge(t, c)
			if s.event >= 0 {
				whileLeaderIsKilled(c, func() { deliverUntilAccepted(t, events[s.event], newHandler(e.Keys(), api)) })
				hasArrived[s.event] = true
			}
			whileLeaderIsKilled(c, func() { y.useUpQuota(t, e.Limiter("tokens")) })
			if n := slices.Index(hasArrived, false); !slices.Contains(hasArrived[n:], true) && time.Now().Before(timeOf(events, n)) {
				y.standings[n] = readStanding(t, e.Keys())
			}
			e.Close()
		}
		y.checkJournal(t, c)
	})
	return y
}

// timeOf returns the time of the event i, or a time after the end of the test if there is no such event.
func timeOf(events []providerEvent, i int) time.Time {
	if i < len(events) {
		return events[i].at
	}
	return subscriptionEnd.AddDate(1, 0, 0)
}

// skipTo lets the time until at pass while the nodes are down, and waits until the cluster's clock has caught up. It starts the
// nodes every few days, because after more than a week they would not follow their wall clocks.
func skipTo(c *servertest.Cluster, at time.Time) {
	const maxDowntime = 6 * day
	if time.Until(at) > maxDowntime {
		skipTo(c, at.Add(-maxDowntime))
	}
	for _, n := range c.Nodes {
		n.Kill()
	}
	time.Sleep(time.Until(at))
	for _, n := range c.Nodes {
		n.Start()
	}
	for c.Now().Before(at) {
		time.Sleep(time.Second)
	}
}

// openEdge returns a client that waits for a new leader, so that it learns the outcome of every request.
func openEdge(t *testing.T, c *servertest.Cluster) *edge.Edge {
	cfg := c.EdgeConfig()
	cfg.UnavailableAfter = 30 * time.Second
	e, err := edge.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	return e
}

func whileLeaderIsKilled(c *servertest.Cluster, work func()) {
	leader := c.Leader()
	var working sync.WaitGroup
	working.Go(work)
	leader.Kill()
	working.Wait()
	leader.Start()
}

func deliverUntilAccepted(t *testing.T, e providerEvent, h *handler) {
	for range 10 {
		if e.deliver(h) == http.StatusOK {
			return
		}
		time.Sleep(time.Second)
	}
	t.Errorf("the handler does not accept %s of %v", e.kind, e.at)
}

// useUpQuota makes requests until the balance has to pay or a request is denied, and adds the admitted ones to the books.
func (y *year) useUpQuota(t *testing.T, tokens *edge.Limiter) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for _, cost := range []int64{330, 10} { // The first cost divides no limit, so some requests are paid in part by each.
		for {
			d, err := tokens.Check(ctx, customer, cost)
			if err != nil {
				t.Errorf("a request at %v: %v", time.Now(), err)
			}
			if err != nil || !d.Allowed {
				break
			}
			y.fromQuota += cost - d.FromBalance
			y.fromBalance += d.FromBalance
			if d.FromBalance > 0 {
				return
			}
		}
	}
}

func readStanding(t *testing.T, keys *edge.Keys) standing {
	tokens, err := keys.Get(t.Context(), "tokens", customer)
	if err != nil {
		t.Fatal(err)
	}
	balance, err := keys.Get(t.Context(), "balance", customer)
	if err != nil {
		t.Fatal(err)
	}
	return standing{tokens.Plan, tokens.Record.PeriodStart.Unix(), tokens.Record.PeriodEnd.Unix(), balance.ToppedUp}
}

// checkJournal adds up the lines of all nodes, and compares the sums with the customer's books and with the cluster's balance.
func (y *year) checkJournal(t *testing.T, c *servertest.Cluster) {
	sums := make(map[string]int64)
	for _, text := range c.Journal() {
		var line struct {
			Kind, Policy string
			Amount       int64
		}
		if err := json.Unmarshal([]byte(text), &line); err != nil {
			t.Fatalf("%s: %v", text, err)
		}
		if line.Amount != 0 {
			sums[line.Policy+" "+line.Kind] += line.Amount
		}
	}
	want := map[string]int64{
		"tokens charge": -y.fromQuota, "balance charge": -y.fromBalance, "balance topup": 27400, "balance revoke": -14400,
	}
	if !maps.Equal(sums, want) {
		t.Errorf("the journal adds up to %v, want %v", sums, want)
	}
	balance, err := c.NewEdge().Keys().Get(t.Context(), "balance", customer)
	if err != nil || balance.Used != y.fromBalance {
		t.Errorf("the balance has paid %d (%v), and the customer has counted %d", balance.Used, err, y.fromBalance)
	}
}
