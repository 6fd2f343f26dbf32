package main

import (
	"crypto/hmac"
	"crypto/sha256"
	_ "embed"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/server/servertest"
)

//go:embed policies.yaml
var policies string

const (
	customer      = "cus_acme"
	apiKey        = "sk_test"
	signingSecret = "whsec_test"
)

// An object is a JSON object. The tests spell out Stripe's names, so that they also check those in stripe.go.
type object = map[string]any

// A providerEvent is an event as the provider keeps it.
type providerEvent struct {
	at     time.Time
	kind   string
	object object
}

func subscriptionEvent(at time.Time, kind, status, plan string, start, end time.Time) providerEvent {
	item := object{"current_period_start": start.Unix(), "current_period_end": end.Unix(), "price": object{"lookup_key": plan}}
	return providerEvent{at, "customer.subscription." + kind, object{
		"customer": customer, "status": status, "cancel_at": nil, "cancel_at_period_end": false, "items": object{"data": []object{item}},
	}}
}

// signedRequest returns a request with the event, which is signed with secret at the given time.
func (e providerEvent) signedRequest(secret string, at time.Time) *http.Request {
	body, err := json.Marshal(object{"id": "evt_1", "type": e.kind, "created": e.at.Unix(), "data": object{"object": e.object}})
	if err != nil {
		panic(err)
	}
	mac := hmac.New(sha256.New, []byte(secret))
	fmt.Fprintf(mac, "%d.%s", at.Unix(), body)
	r := httptest.NewRequest(http.MethodPost, "/stripe", strings.NewReader(string(body)))
	r.Header.Set("Stripe-Signature", fmt.Sprintf("t=%d,v1=00,v1=%x", at.Unix(), mac.Sum(nil)))
	return r
}

// deliver sends the event to the handler as Stripe does, and returns the status of the response.
func (e providerEvent) deliver(h *handler) int {
	return statusOf(h, e.signedRequest(signingSecret, time.Now()))
}

func statusOf(h *handler, r *http.Request) int {
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	return w.Code
}

// paymentsAPI stands in for Stripe's API. It has the payments by their IDs.
type paymentsAPI map[string]object

func (api paymentsAPI) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	p, exists := api[strings.TrimPrefix(r.URL.Path, "/v1/payment_intents/")]
	if !exists || r.Header.Get("Authorization") != "Bearer "+apiKey {
		w.WriteHeader(http.StatusNotFound)
	}
	err := json.NewEncoder(w).Encode(p)
	return w.Result(), err
}

func newHandler(keys *edge.Keys, api paymentsAPI) *handler {
	client := &http.Client{Transport: api}
	return &handler{keys, &stripeAccount{client: client, apiURL: "http://stripe.test", apiKey: apiKey, signingSecret: signingSecret}}
}

// withHandler runs a test on virtual time. planOf returns the customer's plan.
func withHandler(t *testing.T, test func(t *testing.T, h *handler, planOf func() string)) {
	synctest.Test(t, func(t *testing.T) {
		keys := servertest.NewCluster(t, policies).NewEdge().Keys()
		test(t, newHandler(keys, nil), func() string {
			s, err := keys.Get(t.Context(), "tokens", customer)
			if err != nil {
				t.Fatal(err)
			}
			return s.Plan
		})
	})
}

func TestOnlySignedEventsApply(t *testing.T) {
	withHandler(t, func(t *testing.T, h *handler, planOf func() string) {
		now := time.Now()
		e := subscriptionEvent(now, "created", "active", "pro", now, now.AddDate(0, 1, 0))
		unsigned, altered := e.signedRequest(signingSecret, now), e.signedRequest(signingSecret, now)
		unsigned.Header.Del("Stripe-Signature")
		altered.Body = subscriptionEvent(now, "created", "active", "team", now, now.AddDate(0, 1, 0)).signedRequest("", now).Body
		for name, r := range map[string]*http.Request{
			"unsigned": unsigned, "altered": altered, "another secret": e.signedRequest("whsec_other", now),
			"replayed": e.signedRequest(signingSecret, now.Add(-6*time.Minute)),
		} {
			if status := statusOf(h, r); status != http.StatusBadRequest || planOf() != "" {
				t.Errorf("%s: the status is %d, and the plan is %q", name, status, planOf())
			}
		}
		if status := e.deliver(h); status != http.StatusOK || planOf() != "pro" {
			t.Errorf("signed: the status is %d, and the plan is %q", status, planOf())
		}
	})
}

// Stripe shows an event as failed, and delivers it again, only if the handler reports the error.
func TestEventsThatCannotApplyFail(t *testing.T) {
	withHandler(t, func(t *testing.T, h *handler, _ func() string) {
		now := time.Now()
		for name, e := range map[string]providerEvent{
			"unknown plan":       subscriptionEvent(now, "created", "active", "gold", now, now.AddDate(0, 1, 0)),
			"no lookup key":      subscriptionEvent(now, "created", "active", "", now, now.AddDate(0, 1, 0)),
			"unreadable payment": {now, "charge.dispute.funds_withdrawn", object{"id": "dp_1", "payment_intent": "pi_1"}},
			"invalid units":      {now, "payment_intent.succeeded", object{"id": "pi_1", "metadata": object{"units": "many"}}},
			"no customer":        {now, "payment_intent.succeeded", object{"id": "pi_1", "metadata": object{"units": "5"}}},
		} {
			if status := e.deliver(h); status != http.StatusInternalServerError {
				t.Errorf("%s: the status is %d", name, status)
			}
		}
	})
}

func TestEventsOfOneSecondApplyInAnyOrder(t *testing.T) {
	for _, tt := range []struct{ first, second, want string }{
		{"incomplete", "active", "pro"}, {"active", "incomplete", "pro"}, {"active", "incomplete_expired", "pro"},
		{"active", "canceled", ""}, {"canceled", "active", ""},
	} {
		withHandler(t, func(t *testing.T, h *handler, planOf func() string) {
			now := time.Now()
			for _, status := range []string{tt.first, tt.second} {
				if code := subscriptionEvent(now, "updated", status, "pro", now, now.AddDate(0, 1, 0)).deliver(h); code != http.StatusOK {
					t.Fatalf("%s: the status is %d", status, code)
				}
			}
			if got := planOf(); got != tt.want {
				t.Errorf("after %s and %s, the plan is %q, want %q", tt.first, tt.second, got, tt.want)
			}
		})
	}
}
