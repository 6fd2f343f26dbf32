//go:build slow

package main

import (
	"context"
	"encoding/json"
	"io"
	"maps"
	"net/http"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/server/servertest"
)

const (
	// maxDelay is how long Stripe tries to deliver an event.
	maxDelay = 3 * day
	// quotaOfTheYear is the sum of the customer's quotas: a free month before the subscription and one after it, a trial and two
	// months of the plan pro, and ten months of the plan team.
	quotaOfTheYear = 2*freeLimit + 3*proLimit + 10*teamLimit
	// boughtInTheYear is the number of units that the customer keeps of all purchases.
	boughtInTheYear = 13000
)

// subscriptionEnd is when the customer's cancellation takes effect.
var subscriptionEnd = date(13, 24)

// A standing is what the provider's events have given to the customer.
type standing struct {
	plan                   string
	periodStart, periodEnd int64 // in Unix seconds
	boughtUnits            int64
}

// A change is something that happens at Stripe. apply makes it, and returns its event.
type change struct {
	at    time.Time
	apply func(*account) event
}

// changesOfTheYear returns what happens to the customer, in order.
func changesOfTheYear() []change {
	const id = "sub_1"
	update := func(at time.Time, fields object) change {
		return change{at, func(a *account) event { return a.update(id, fields) }}
	}
	pay := func(at time.Time, id, units string) change {
		return change{at, func(a *account) event { return a.pay(id, units) }}
	}
	refund := func(at time.Time, id string, cents int) change {
		return change{at, func(a *account) event { return a.refund(id, cents) }}
	}
	dispute := func(at time.Time, id, status string) change {
		return change{at, func(a *account) event { return a.dispute(id, status, price) }}
	}
	all := []change{
		{date(1, 10), func(a *account) event { return a.subscribe(id, "trialing", date(1, 24), "pro") }},
		pay(date(1, 17), "pi_trial", "5000"), refund(date(1, 18), "pi_trial", price/5),
		pay(date(3, 1), "pi_mistake", "500"), refund(date(3, 2), "pi_mistake", price),
		update(date(4, 9), nil), // The customer has a new card.
		{date(4, 10), func(a *account) event { return a.changePlan(id, "team") }},
		pay(date(6, 5), "pi_stolen", "3000"), dispute(date(6, 6), "pi_stolen", "needs_response"),
		update(date(7, 24).Add(2*time.Hour), object{"status": "past_due"}), update(date(7, 26), object{"status": "active"}),
		pay(date(9, 1), "pi_invoice", ""), dispute(date(9, 2), "pi_invoice", "needs_response"),
		pay(date(10, 3), "pi_won", "9000"), dispute(date(10, 4), "pi_won", "needs_response"), dispute(date(10, 5), "pi_won", "won"),
		pay(date(11, 3), "pi_goodwill", "700"), dispute(date(11, 4), "pi_goodwill", "needs_response"),
		dispute(date(11, 5), "pi_goodwill", "won"), refund(date(11, 6), "pi_goodwill", price),
		update(subscriptionEnd.Add(-day), object{"cancel_at_period_end": true}),
		{subscriptionEnd, func(a *account) event { return a.cancel(id) }},
	}
	for month := time.January; month <= time.December; month++ {
		all = append(all, change{date(month, 24), func(a *account) event { return a.renew(id, date(month+1, 24)) }})
	}
	slices.SortFunc(all, func(a, b change) int { return a.at.Compare(b.at) })
	return all
}

// A step is the change with an index, the delivery of its event, or only a visit of the customer if the index is -1.
type step struct {
	at         time.Time
	change     int
	isDelivery bool
}

// A year is the outcome of the customer's events and requests.
type year struct {
	// standings has the standing after the first n changes, for each n at which an event has arrived.
	standings map[int]standing
	// fromQuota and fromBalance are the customer's own books: how many admitted units each has paid for.
	fromQuota, fromBalance int64
}

// TestYear delivers a year of one customer's events promptly, and then late, twice and out of order. Whenever any event has
// arrived, the customer must stand as after a prompt delivery of all events so far. The customer uses all the quota that it can get.
func TestYear(t *testing.T) {
	t.Parallel()
	events := changesOfTheYear()
	prompt := runYear(t, events, func(int) []time.Duration { return []time.Duration{time.Second} })
	last := standing{"", date(12, 24).Unix(), subscriptionEnd.Unix(), boughtInTheYear}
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
			late := runYear(t, events, tt.delays)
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
func reversingDelays(events []change, i int) []time.Duration {
	last := i
	for last+1 < len(events) && events[last+1].at.Sub(events[i].at) <= 2*day {
		last++
	}
	first := events[last].at.Sub(events[i].at) + time.Duration(2+last-i)*time.Hour
	return []time.Duration{first, first + 12*time.Hour}
}

// runYear delivers each event once after each of its delays. The leader is killed during each step. Between the steps all nodes are
// down, because virtual time passes slowly while their timers run.
func runYear(t *testing.T, events []change, delays func(event int) []time.Duration) (y year) {
	steps := []step{{at: date(1, 5), change: -1}, {at: subscriptionEnd.Add(time.Hour), change: -1}}
	for i, e := range events {
		steps = append(steps, step{e.at, i, false})
		for _, delay := range delays(i) {
			steps = append(steps, step{e.at.Add(delay), i, true})
		}
	}
	slices.SortStableFunc(steps, func(a, b step) int { return a.at.Compare(b.at) })

	y.standings = make(map[int]standing)
	synctest.Test(t, func(t *testing.T) {
		c, provider := servertest.NewCluster(t, policies, servertest.WithNodes(3), servertest.WithJournal()), &account{}
		var sent []event
		for _, s := range steps {
			if s.change >= 0 && !s.isDelivery {
				provider.now = s.at
				sent = append(sent, events[s.change].apply(provider))
				continue
			}
			skipTo(c, s.at)
			e := openEdge(t, c)
			if s.isDelivery {
				whileLeaderIsKilled(c, func() { deliverUntilAccepted(t, sent[s.change], newHandler(e.Keys(), provider, io.Discard)) })
				y.standings[len(sent)] = readStanding(t, e.Keys())
			}
			whileLeaderIsKilled(c, func() { y.useUpQuota(t, e.Limiter("tokens")) })
			e.Close()
		}
		y.checkJournal(t, c)
	})
	return y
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

func deliverUntilAccepted(t *testing.T, e event, h *handler) {
	for range 10 {
		if e.deliver(h) == http.StatusOK {
			return
		}
		time.Sleep(time.Second)
	}
	t.Errorf("the handler does not accept %s at %v", e["type"], time.Now())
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
		if line.Kind == "revoke" { // How often a top-up is replaced depends on the delays.
			line.Kind = "topup"
		}
		if line.Amount != 0 {
			sums[line.Policy+" "+line.Kind] += line.Amount
		}
	}
	want := map[string]int64{"tokens charge": -y.fromQuota, "balance charge": -y.fromBalance, "balance topup": boughtInTheYear}
	if !maps.Equal(sums, want) {
		t.Errorf("the journal adds up to %v, want %v", sums, want)
	}
	balance, err := c.NewEdge().Keys().Get(t.Context(), "balance", customer)
	if err != nil || balance.Used != y.fromBalance {
		t.Errorf("the balance has paid %d (%v), and the customer has counted %d", balance.Used, err, y.fromBalance)
	}
}
