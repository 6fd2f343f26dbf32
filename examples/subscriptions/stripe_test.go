package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/stripe/stripe-go/v87"
	"github.com/stripe/stripe-mock/embedded"
	"github.com/stripe/stripe-mock/server"
)

const (
	customer      = "cus_acme"
	apiKey        = "sk_test_example"
	signingSecret = "whsec_example"
)

// An object is a JSON object of Stripe's API.
type object = map[string]any

// fixtures has Stripe's published example of each resource. mock is Stripe's own stub, which validates requests against the published
// specification, but keeps no state.
var fixtures, mock = func() (map[string]object, *server.StubServer) {
	var file struct{ Resources map[string]object }
	loaded, fixturesErr := server.LoadFixtures(embedded.OpenAPIFixtures, "")
	spec, specErr := server.LoadSpec(embedded.OpenAPISpec, "")
	if err := errors.Join(fixturesErr, specErr, json.Unmarshal(embedded.OpenAPIFixtures, &file)); err != nil {
		panic(err)
	}
	stub, err := server.NewStubServer(loaded, spec, false, false)
	if err != nil {
		panic(err)
	}
	return file.Resources, stub
}()

// shaped returns the fixture of a resource with other values. It panics at a field that the fixture lacks.
func shaped(resource string, fields object) object {
	o := maps.Clone(fixtures[resource])
	for name, value := range fields {
		if _, exists := o[name]; !exists {
			panic(fmt.Sprintf("Stripe's %s has no field %s", resource, name))
		}
		o[name] = value
	}
	return o
}

// An account stands in for the API of one account at Stripe. Its methods change its objects as Stripe would, and return the event.
type account struct {
	mu sync.Mutex
	// objects has all objects, from the oldest to the newest.
	objects []object
	// now is the time of the next change.
	now time.Time
	// isDown makes each request fail. afterRead, if it is not nil, is called before each response is sent.
	isDown    bool
	afterRead func(path string)
}

// pageSize is lower than at Stripe, so that the tests need further pages.
const pageSize = 2

// RoundTrip implements http.RoundTripper.
func (a *account) RoundTrip(r *http.Request) (*http.Response, error) {
	time.Sleep(20 * time.Millisecond)
	validation, w := httptest.NewRecorder(), httptest.NewRecorder()
	validated := r.Clone(r.Context())
	validated.Body = http.NoBody
	mock.HandleRequest(validation, validated)
	if validation.Code != http.StatusOK {
		return validation.Result(), nil
	}
	a.mu.Lock()
	status, body := a.respond(r)
	w.WriteHeader(status)
	err, afterRead := json.NewEncoder(w).Encode(body), a.afterRead
	a.mu.Unlock()
	if afterRead != nil {
		afterRead(r.URL.Path)
	}
	return w.Result(), err
}

// respond returns the response to a valid request.
func (a *account) respond(r *http.Request) (status int, body object) {
	failure := func(message string) object {
		return object{"error": object{"type": "invalid_request_error", "message": message}}
	}
	collection, id, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, "/v1/"), "/")
	switch {
	case a.isDown:
		return http.StatusInternalServerError, failure("the API is down")
	case r.Header.Get("Stripe-Version") != stripe.APIVersion:
		return http.StatusBadRequest, failure("the stand-in has only the library's version of the API")
	case id != "" && a.find(id) == nil:
		return http.StatusNotFound, failure("no such object")
	case id != "":
		return http.StatusOK, a.find(id)
	}
	query, matches := r.URL.Query(), []object{}
	for _, o := range slices.Backward(a.objects) {
		isMatch := o["object"] == strings.TrimSuffix(collection, "s") && o["status"] != "canceled"
		for _, filter := range []string{"customer", "subscription", "payment_intent"} {
			isMatch = isMatch && (!query.Has(filter) || o[filter] == query.Get(filter))
		}
		if isMatch {
			matches = append(matches, a.expand(o, strings.Split(query.Get("expand[0]"), ".")[1:]))
		}
	}
	matches = matches[slices.IndexFunc(matches, func(o object) bool { return o["id"] == query.Get("starting_after") })+1:]
	return http.StatusOK, object{"object": "list", "data": matches[:min(len(matches), pageSize)], "has_more": len(matches) > pageSize}
}

// expand returns a copy of o in which the object with the ID at the given path replaces that ID.
func (a *account) expand(o object, path []string) object {
	if len(path) == 0 {
		return o
	}
	o = maps.Clone(o)
	switch value := o[path[0]].(type) {
	case string:
		o[path[0]] = a.expand(a.find(value), path[1:])
	case object:
		o[path[0]] = a.expand(value, path[1:])
	}
	return o
}

// find returns the object with an ID, or nil.
func (a *account) find(id string) object {
	for _, o := range a.objects {
		if o["id"] == id {
			return o
		}
	}
	return nil
}

// put creates the object with an ID from the fixture of its resource, or changes its fields. It returns an event of the given type.
func (a *account) put(eventType, resource, id string, fields object) event {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.find(id) == nil {
		a.objects = append(a.objects, shaped(resource, object{"id": id}))
	}
	shaped(resource, fields)
	maps.Copy(a.find(id), fields)
	return newEvent(eventType, maps.Clone(a.find(id)))
}

// subscribe creates a subscription whose period begins now. It has an item for the product of each plan, where "" stands for a product
// without a plan.
func (a *account) subscribe(id, status string, periodEnd time.Time, plans ...string) event {
	for i, plan := range plans {
		a.put("", "subscription_item", fmt.Sprint("si_", id, i), object{"subscription": id, "price": a.priceOf(plan)})
	}
	a.setPeriod(id, periodEnd)
	return a.put("customer.subscription.created", "subscription", id, object{
		"customer": customer, "status": status, "created": a.now.Unix(), "latest_invoice": a.invoice(id, "paid"),
		"cancel_at": nil, "cancel_at_period_end": false, "pause_collection": nil,
	})
}

// priceOf returns a price without a lookup key, as after a price rise.
func (a *account) priceOf(plan string) object {
	metadata := object{}
	if plan != "" {
		metadata["plan"] = plan
	}
	a.put("", "product", "prod_"+plan, object{"metadata": metadata})
	return shaped("price", object{"product": "prod_" + plan, "lookup_key": nil})
}

// setPeriod begins a period of a subscription now.
func (a *account) setPeriod(id string, end time.Time) {
	for i := 0; a.find(fmt.Sprint("si_", id, i)) != nil; i++ {
		period := object{"current_period_start": a.now.Unix(), "current_period_end": end.Unix()}
		a.put("", "subscription_item", fmt.Sprint("si_", id, i), period)
	}
}

// invoice gives the latest invoice of a subscription a status, and returns its ID.
func (a *account) invoice(subscription, status string) string {
	a.put("", "invoice", "in_"+subscription, object{"status": status, "customer": customer})
	return "in_" + subscription
}

// renew begins the next period of a subscription. Stripe reports that about an hour before it charges the card.
func (a *account) renew(id string, periodEnd time.Time) event {
	a.setPeriod(id, periodEnd)
	return a.update(id, object{"status": "active", "latest_invoice": a.invoice(id, "draft")})
}

func (a *account) update(id string, fields object) event {
	return a.put("customer.subscription.updated", "subscription", id, fields)
}

func (a *account) changePlan(id, plan string) event {
	a.put("", "subscription_item", "si_"+id+"0", object{"price": a.priceOf(plan)})
	return a.update(id, nil)
}

func (a *account) cancel(id string) event {
	return a.put("customer.subscription.deleted", "subscription", id, object{"status": "canceled"})
}

// price is the amount of every payment, in cents.
const price = 5000

// pay creates a successful payment. It has no metadata if units is "".
func (a *account) pay(id, units string) event {
	metadata := object{}
	if units != "" {
		metadata["units"] = units
	}
	a.put("", "charge", "ch_"+id, object{
		"customer": customer, "payment_intent": id, "amount": price, "amount_refunded": 0, "disputed": false,
	})
	return a.put("payment_intent.succeeded", "payment_intent", id, object{
		"customer": customer, "status": "succeeded", "created": a.now.Unix(), "amount": price, "amount_received": price,
		"latest_charge": "ch_" + id, "metadata": metadata,
	})
}

// refund sets the sum of the refunds of a payment.
func (a *account) refund(id string, cents int) event {
	return a.put("charge.refunded", "charge", "ch_"+id, object{"amount_refunded": cents, "refunded": cents == price})
}

// dispute creates or changes the dispute of a payment.
func (a *account) dispute(id, status string, cents int) event {
	a.put("", "charge", "ch_"+id, object{"disputed": true})
	return a.put("charge.dispute.updated", "dispute", "dp_"+id, object{"payment_intent": id, "status": status, "amount": cents})
}

// An event is an event as Stripe keeps it.
type event object

func newEvent(eventType string, o object) event {
	return shaped("event", object{"type": eventType, "api_version": stripe.APIVersion, "data": object{"object": o}})
}

// signedRequest returns a request with the event, which is signed with secret at the given time.
func (e event) signedRequest(secret string, at time.Time) *http.Request {
	body, err := json.Marshal(e)
	if err != nil {
		panic(err)
	}
	r := httptest.NewRequest(http.MethodPost, "/stripe", strings.NewReader(string(body)))
	signed := stripe.GenerateTestSignedPayload(&stripe.UnsignedPayload{Payload: body, Secret: secret, Timestamp: at})
	r.Header.Set("Stripe-Signature", signed.Header)
	return r
}

// deliver sends the event to the handler as Stripe does, and returns the status of the response.
func (e event) deliver(h *handler) int {
	return statusOf(h, e.signedRequest(signingSecret, time.Now()))
}

func statusOf(h *handler, r *http.Request) int {
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	return w.Code
}
