package main

import (
	"bytes"
	_ "embed"
	"io"
	"log/slog"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stripe/stripe-go/v87"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/server/servertest"
)

//go:embed policies.yaml
var policies string

const (
	day = 24 * time.Hour
	// These are the limits of the policy tokens.
	freeLimit, proLimit, teamLimit = 100, 1000, 5000
)

// date returns the afternoon of a day of the year in which virtual time begins. The month 13 is the next January.
func date(month time.Month, day int) time.Time {
	return time.Date(2000, month, day, 15, 0, 0, 0, time.UTC)
}

func newHandler(keys *edge.Keys, a *account, log io.Writer) *handler {
	backends := stripe.NewBackendsWithConfig(&stripe.BackendConfig{
		HTTPClient: &http.Client{Transport: a}, LeveledLogger: &stripe.LeveledLogger{Level: stripe.LevelNull},
	})
	return &handler{keys, stripe.NewClient(apiKey, stripe.WithBackends(backends)), signingSecret, slog.New(slog.NewTextHandler(log, nil))}
}

// skipTo lets the time until at pass while the nodes are down, because virtual time passes slowly while their timers run. It starts the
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

// A story follows one customer on virtual time, from 10 January on.
type story struct {
	*testing.T
	*account
	cluster *servertest.Cluster
	edge    *edge.Edge
	handler *handler
	log     bytes.Buffer
}

func runStories(t *testing.T, stories map[string]func(*story)) {
	for name, run := range stories {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := &story{T: t, account: &account{}, cluster: servertest.NewCluster(t, policies, servertest.WithNodes(1))}
				s.on(date(1, 10))
				run(s)
			})
		})
	}
}

// on lets the time pass until at.
func (s *story) on(at time.Time) {
	if s.edge != nil {
		s.edge.Close()
	}
	skipTo(s.cluster, at)
	s.now = at
	s.edge = s.cluster.NewEdge()
	s.handler = newHandler(s.edge.Keys(), s.account, &s.log)
}

// send delivers events, which must get the status 200.
func (s *story) send(events ...event) {
	s.Helper()
	for _, e := range events {
		if status := e.deliver(s.handler); status != http.StatusOK {
			s.Fatalf("%s gets the status %d:\n%s", e["type"], status, &s.log)
		}
	}
}

func (s *story) status(policy string) edge.KeyStatus {
	s.Helper()
	status, err := s.edge.Keys().Get(s.Context(), policy, customer)
	if err != nil {
		s.Fatal(err)
	}
	return status
}

// use makes requests of 100 units, up to n units, and returns the admitted units.
func (s *story) use(n int64) (admitted int64) {
	s.Helper()
	for ; admitted < n; admitted += 100 {
		d, err := s.edge.Limiter("tokens").Check(s.Context(), customer, 100)
		if err != nil {
			s.Fatal(err)
		}
		if !d.Allowed {
			break
		}
	}
	return admitted
}

// wantUnits uses up what the customer has, which must be want units.
func (s *story) wantUnits(want int64) {
	s.Helper()
	if got := s.use(2 * teamLimit); got != want {
		s.Errorf("on %s, the customer gets %d units, want %d", time.Now().Format(time.Stamp), got, want)
	}
}

// wantPlan checks the plan under both policies that have plans.
func (s *story) wantPlan(want string) {
	s.Helper()
	if tokens, exports := s.status("tokens").Plan, s.status("exports").Plan; tokens != want || exports != want {
		s.Errorf("on %s, the plans are %q and %q, want %q", time.Now().Format(time.Stamp), tokens, exports, want)
	}
}

func (s *story) wantBalance(want int64) {
	s.Helper()
	if got := s.status("tokens").Balance; got != want {
		s.Errorf("the balance is %d, want %d", got, want)
	}
}

func (s *story) wantLogged(texts ...string) {
	s.Helper()
	for _, text := range texts {
		if !strings.Contains(s.log.String(), text) {
			s.Errorf("the log lacks %q:\n%s", text, &s.log)
		}
	}
	s.log.Reset()
}

func TestPlanFollowsTheSubscriptions(t *testing.T) {
	runStories(t, map[string]func(*story){
		"a trial, a payment, a failed card, a cancellation and a new subscription": func(s *story) {
			s.send(s.subscribe("sub_1", "trialing", date(1, 14), "pro"))
			s.wantUnits(proLimit)
			s.on(date(1, 14))
			s.send(s.renew("sub_1", date(2, 14)), s.pay("pi_1", "500"))
			s.use(proLimit)
			s.on(date(2, 14))
			s.send(s.renew("sub_1", date(3, 14)), s.update("sub_1", object{"status": "past_due"}))
			s.use(600)
			s.wantBalance(500)
			s.on(date(2, 17))
			s.send(s.cancel("sub_1"))
			s.wantPlan("")
			s.wantUnits(500) // The cancellation gives no new quota.
			s.on(date(2, 20))
			s.send(s.subscribe("sub_2", "active", date(3, 20), "team"))
			s.wantPlan("team")
			s.wantUnits(teamLimit)
		},
		"only some statuses give the plan": func(s *story) {
			s.subscribe("sub_1", "incomplete", date(2, 10), "pro")
			for _, status := range []string{"incomplete", "incomplete_expired", "paused", "unpaid", "canceled"} {
				for _, inForce := range []string{"trialing", "active", "past_due"} {
					s.send(s.update("sub_1", object{"status": inForce}))
					s.wantPlan("pro")
					s.send(s.update("sub_1", object{"status": status}))
					s.wantPlan("")
				}
			}
		},
		"events are reversed and repeated": func(s *story) {
			created, active := s.subscribe("sub_1", "incomplete", date(2, 10), "pro"), s.update("sub_1", object{"status": "active"})
			s.send(active, created, active, created)
			s.wantUnits(proLimit)
			s.send(s.changePlan("sub_1", "team"), active)
			s.wantUnits(teamLimit - proLimit)
			s.send(s.cancel("sub_1"), active)
			s.wantPlan("")
		},
		"a cancellation and a new subscription within one second": func(s *story) {
			s.send(s.subscribe("sub_1", "active", date(2, 10), "pro"))
			s.on(date(1, 12))
			cancelled, created := s.cancel("sub_1"), s.subscribe("sub_2", "active", date(2, 12), "team")
			s.send(created, cancelled)
			s.wantUnits(teamLimit)
		},
		"a higher subscription begins before the old one ends": func(s *story) {
			s.send(s.subscribe("sub_1", "active", date(1, 15), "pro"), s.update("sub_1", object{"cancel_at_period_end": true}))
			s.on(date(1, 12))
			s.send(s.subscribe("sub_2", "active", date(2, 12), "team"))
			s.use(1000)
			s.on(date(1, 15))
			s.send(s.cancel("sub_1"))
			s.wantUnits(teamLimit - 1000)
		},
		"a lower subscription begins before the old one ends": func(s *story) {
			s.send(s.subscribe("sub_1", "active", date(1, 15), "team"), s.update("sub_1", object{"cancel_at": date(1, 15).Unix()}))
			s.on(date(1, 12))
			s.send(s.subscribe("sub_2", "active", date(2, 12), "pro"), s.subscribe("sub_3", "incomplete", date(2, 12), "team"))
			s.send(s.subscribe("sub_4", "active", date(2, 12), "")) // The list needs two pages.
			s.wantUnits(teamLimit)
			s.on(date(1, 15).Add(time.Minute))
			s.wantPlan("team") // The event is on its way.
			s.send(s.cancel("sub_1"))
			s.wantPlan("pro")
		},
		"trials beside a paid subscription give no new quota": func(s *story) {
			s.send(s.subscribe("sub_1", "active", date(2, 10), "pro"))
			s.wantUnits(proLimit)
			s.on(date(1, 11))
			s.send(s.subscribe("sub_2", "trialing", date(2, 11), "pro"))
			s.wantUnits(0)
			s.send(s.cancel("sub_2"), s.subscribe("sub_3", "trialing", date(1, 13), "team"))
			s.wantUnits(teamLimit - proLimit)
			s.on(date(1, 13).Add(2 * time.Minute))
			s.send(s.cancel("sub_3"))
			s.wantUnits(0)
		},
		"a plan that the handler does not know beside another one": func(s *story) {
			s.subscribe("sub_1", "active", date(2, 10), "pro")
			s.send(s.subscribe("sub_2", "active", date(2, 10), "enterprise"))
			s.wantPlan("pro")
			s.wantLogged("plan=enterprise", "plansByRank does not list it")
		},
		"the same plan is subscribed again": func(s *story) {
			s.send(s.subscribe("sub_1", "active", date(2, 10), "pro"), s.update("sub_1", object{"cancel_at_period_end": true}))
			s.wantUnits(proLimit)
			s.on(date(1, 12))
			s.send(s.subscribe("sub_2", "active", date(2, 12), "pro"))
			s.wantUnits(proLimit)
		},
		"a scheduled cancellation needs no further event": func(s *story) {
			s.send(s.subscribe("sub_1", "active", date(1, 14), "pro"), s.update("sub_1", object{"cancel_at_period_end": true}))
			s.on(date(1, 14))
			s.wantUnits(freeLimit)
			s.send(s.cancel("sub_1"), s.subscribe("sub_2", "active", date(2, 14), "pro"))
			s.send(s.update("sub_2", object{"cancel_at": date(1, 16).Unix()}))
			s.wantPlan("pro")
			s.on(date(1, 16))
			s.wantPlan("")
		},
		"a scheduled cancellation is withdrawn": func(s *story) {
			s.subscribe("sub_1", "active", date(1, 14), "pro")
			scheduled := s.update("sub_1", object{"cancel_at_period_end": true, "cancel_at": date(1, 14).Unix()})
			s.send(scheduled)
			s.send(s.update("sub_1", object{"cancel_at_period_end": false, "cancel_at": nil}), scheduled)
			s.on(date(1, 14))
			s.wantUnits(proLimit)
		},
		"a fee and metered prices": func(s *story) {
			s.send(s.subscribe("sub_1", "active", date(2, 10), "pro", "", ""))
			s.wantUnits(proLimit)
		},
		"a yearly price": func(s *story) {
			s.send(s.subscribe("sub_1", "active", date(13, 10), "pro"))
			s.wantUnits(proLimit)
			s.on(date(2, 10))
			s.wantUnits(proLimit)
		},
		"an endpoint with an old version of the API": func(s *story) {
			e := s.subscribe("sub_1", "active", date(2, 10), "pro")
			e["api_version"] = "2020-08-27"
			e["data"] = object{"object": object{"id": "sub_1", "object": "subscription", "customer": customer, "current_period_end": 1}}
			s.send(e)
			s.wantUnits(proLimit)
			s.on(date(2, 1))
			s.wantUnits(0)
		},
		"collection is paused": func(s *story) {
			s.subscribe("sub_1", "active", date(1, 14), "pro")
			s.send(s.update("sub_1", object{"pause_collection": object{"behavior": "void"}}))
			s.wantPlan("pro") // The period is paid.
			s.on(date(1, 14))
			s.wantPlan("")
			s.send(s.renew("sub_1", date(2, 14)))
			s.wantUnits(freeLimit)
			s.send(s.update("sub_1", object{"pause_collection": nil}))
			s.wantUnits(proLimit - freeLimit)
		},
		"collection resumes before the next invoice": func(s *story) {
			s.subscribe("sub_1", "active", date(1, 14), "pro")
			s.send(s.update("sub_1", object{"pause_collection": object{"behavior": "void", "resumes_at": date(1, 13).Unix()}}))
			s.on(date(1, 14))
			s.wantPlan("pro")
		},
		"the first bank debit fails after days": func(s *story) {
			s.send(s.subscribe("sub_1", "active", date(13, 10), "pro"))
			s.send(s.put("invoice.voided", "invoice", "in_sub_1", object{"status": "void", "billing_reason": "subscription_cycle"}))
			s.wantPlan("pro") // The seller has waived a renewal.
			s.send(s.put("invoice.voided", "invoice", "in_sub_1", object{"billing_reason": "subscription_create"}))
			s.wantPlan("")
		},
		"an event of any type brings the customer up to date": func(s *story) {
			s.subscribe("sub_1", "active", date(2, 10), "pro")
			s.pay("pi_1", "500")
			s.send(s.put("invoice.paid", "invoice", "in_sub_1", nil))
			s.wantUnits(proLimit + 500)
			s.cancel("sub_1")
			s.send(s.put("customer.deleted", "customer", customer, nil))
			s.wantPlan("")
		},
	})
}

// The guide explains these two cases.
func TestWhatAHandlerCannotPrevent(t *testing.T) {
	runStories(t, map[string]func(*story){
		"units are spent before the first event arrives": func(s *story) {
			s.send(s.pay("pi_1", "500"))
			created := s.subscribe("sub_1", "active", date(2, 10), "pro")
			s.use(600)
			s.send(created)
			s.wantBalance(0)
			s.wantUnits(proLimit)
		},
		"a renewal is never paid": func(s *story) {
			s.send(s.subscribe("sub_1", "active", date(1, 14), "pro"))
			s.on(date(1, 14))
			s.send(s.renew("sub_1", date(2, 14)), s.update("sub_1", object{"status": "past_due"}))
			s.wantUnits(proLimit)
			s.send(s.update("sub_1", object{"status": "unpaid"}))
			s.wantPlan("")
		},
	})
}

func TestBalanceFollowsThePayments(t *testing.T) {
	runStories(t, map[string]func(*story){
		"each payment counts once": func(s *story) {
			events := []event{s.pay("pi_1", "500"), s.pay("pi_2", "70"), s.pay("pi_invoice", ""), s.pay("pi_3", "3")}
			s.send(append(events, events...)...)
			s.wantBalance(573)
		},
		"a payment is still being processed": func(s *story) {
			s.pay("pi_1", "500")
			s.send(s.put("payment_intent.processing", "payment_intent", "pi_1", object{"status": "processing"}))
			s.wantBalance(0)
		},
		"refunds take back their share, and a failed one returns it": func(s *story) {
			paid := s.pay("pi_1", "500")
			for _, step := range []struct{ refunded, want int }{{0, 500}, {4500, 50}, {4999, 1}, {price, 0}, {4500, 50}, {0, 500}} {
				s.send(s.refund("pi_1", step.refunded), paid)
				s.wantBalance(int64(step.want))
			}
		},
		"spent units become a debt": func(s *story) {
			s.send(s.pay("pi_1", "500"))
			s.use(freeLimit + 200)
			s.send(s.refund("pi_1", 4500))
			s.wantBalance(-150)
		},
		"a refund arrives before its payment": func(s *story) {
			paid := s.pay("pi_1", "500")
			s.send(s.refund("pi_1", price), paid)
			s.wantBalance(0)
		},
		"disputes": func(s *story) {
			s.send(s.pay("pi_1", "500"))
			for _, step := range []struct {
				status      string
				cents, want int
			}{
				{"warning_needs_response", price, 500}, {"warning_closed", price, 500}, {"needs_response", price, 0},
				{"under_review", 1000, 400}, {"won", price, 500}, {"lost", price + 7, 0}, {"prevented", price, 500},
			} {
				s.send(s.dispute("pi_1", step.status, step.cents))
				s.wantBalance(int64(step.want))
			}
			withdrawal := shaped("balance_transaction", object{"amount": -price})
			s.send(s.put("charge.dispute.funds_withdrawn", "dispute", "dp_pi_1", object{"balance_transactions": []object{withdrawal}}))
			s.wantBalance(0)
		},
		"a payment is refunded in part, and the rest is disputed": func(s *story) {
			s.send(s.pay("pi_1", "500"), s.refund("pi_1", 1000), s.dispute("pi_1", "lost", 3000))
			s.wantBalance(100)
		},
		"the largest purchase is refunded in part": func(s *story) {
			s.send(s.pay("pi_1", "9000000000000000"), s.refund("pi_1", 4999))
			s.wantBalance(1_800_000_000_000)
		},
		"a payment whose reference the cluster may have forgotten": func(s *story) {
			s.pay("pi_1", "500")
			s.send(s.put("payment_intent.succeeded", "payment_intent", "pi_1", object{"created": date(1, 10).AddDate(-2, 0, 0).Unix()}))
			s.wantBalance(0)
			s.wantLogged("ignored a payment", "older than 700 days")
		},
	})
}

// overtake delivers first, holds it up after it has read the given collection, and delivers the result of change in the meantime.
func (s *story) overtake(first event, collection string, change func() event) {
	var isHeld bool
	held, overtaken := make(chan struct{}), make(chan struct{})
	s.afterRead = func(path string) {
		if path == "/v1/"+collection && !isHeld {
			isHeld = true
			close(held)
			<-overtaken
		}
	}
	var delivery sync.WaitGroup
	delivery.Go(func() {
		if status := first.deliver(newHandler(s.edge.Keys(), s.account, io.Discard)); status != http.StatusOK {
			s.Errorf("the overtaken event gets the status %d", status)
		}
	})
	<-held
	s.send(change())
	close(overtaken)
	delivery.Wait()
}

func TestInstanceWithAnOutdatedReadDoesNoHarm(t *testing.T) {
	runStories(t, map[string]func(*story){
		"plan": func(s *story) {
			s.overtake(s.subscribe("sub_1", "active", date(2, 10), "pro"), "subscriptions", func() event { return s.cancel("sub_1") })
			s.wantPlan("")
		},
		"partial refund": func(s *story) {
			s.overtake(s.pay("pi_1", "500"), "payment_intents", func() event { return s.refund("pi_1", 4500) })
			s.wantBalance(50)
		},
		"full refund": func(s *story) {
			s.overtake(s.pay("pi_1", "500"), "payment_intents", func() event { return s.refund("pi_1", price) })
			s.wantBalance(0)
		},
	})
}

func TestEachEventIsAppliedOrLoggedWithAReason(t *testing.T) {
	runStories(t, map[string]func(*story){
		"ignored": func(s *story) {
			s.send(s.put("product.created", "product", "prod_1", nil))
			s.wantLogged("ignored the event", "its object has no customer")
			s.pay("pi_guest", "5")
			s.send(s.put("payment_intent.succeeded", "payment_intent", "pi_guest", object{"customer": nil}))
			s.wantLogged("ignored the event", "its object has no customer")
			s.send(s.dispute("pi_guest", "lost", price))
			s.wantLogged("ignored the event", "its object has no customer")
			connected := s.subscribe("sub_1", "active", date(2, 10), "")
			s.send(connected)
			s.wantLogged("ignored a subscription", "sub_1", "none of its products has a plan", "applied the event")
			connected["account"] = "acct_1"
			s.send(connected)
			s.wantLogged("ignored the event", "connected account")
			s.send(s.pay("pi_1", "many"), s.pay("pi_2", "-5"), s.pay("pi_3", "500"))
			s.wantLogged("pi_1", "pi_2", "no valid number")
			s.wantBalance(500)
		},
		// Stripe shows an event as failed, and delivers it again, only if the handler reports the error.
		"failed": func(s *story) {
			s.send(s.subscribe("sub_1", "active", date(2, 10), "pro"))
			s.pay("pi_1", "500")
			unknownPlan := s.changePlan("sub_1", "gold")
			for _, reason := range []string{"the plans of policy", "the API is down"} {
				if status := unknownPlan.deliver(s.handler); status != http.StatusInternalServerError {
					s.Errorf("%s: the status is %d", reason, status)
				}
				s.wantLogged("could not apply the event", reason)
				s.wantPlan("pro")
				s.wantBalance(500)
				s.isDown = true
			}
		},
		"not signed": func(s *story) {
			e, now := s.subscribe("sub_1", "active", date(2, 10), "pro"), time.Now()
			unsigned, altered := e.signedRequest(signingSecret, now), e.signedRequest(signingSecret, now)
			unsigned.Header.Del("Stripe-Signature")
			altered.Body = s.update("sub_1", nil).signedRequest(signingSecret, now).Body
			for name, r := range map[string]*http.Request{
				"unsigned": unsigned, "altered": altered, "another secret": e.signedRequest("whsec_other", now),
				"replayed": e.signedRequest(signingSecret, now.Add(-6*time.Minute)),
			} {
				if status := statusOf(s.handler, r); status != http.StatusBadRequest {
					s.Errorf("%s: the status is %d", name, status)
				}
				s.wantLogged("refused a request")
				s.wantPlan("")
			}
		},
	})
}
