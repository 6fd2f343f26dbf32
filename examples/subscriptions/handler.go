package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"time"

	"github.com/stripe/stripe-go/v87"

	"github.com/tkcoord/tkcoord/edge"
)

// These are the policies in policies.yaml under which the handler stores plans and purchases. Their keys are Stripe's customer IDs.
const planPolicy, balancePolicy = "tokens", "balance"

const (
	maxEventBytes = 1 << 20
	eventTimeout  = 20 * time.Second
)

// A handler receives Stripe's events, which may arrive late, repeatedly and in any order. It takes nothing from an event but the customer.
// It reads that customer's subscriptions and payments from Stripe, and sets what they say. It has no state of its own, so any number of
// instances can run at once.
type handler struct {
	keys   *edge.Keys
	stripe *stripe.Client
	// signingSecret belongs to the webhook endpoint.
	signingSecret string
	log           *slog.Logger
}

// ignored is the error for an event that no further delivery could apply. Its text is the reason.
type ignored string

func (reason ignored) Error() string { return string(reason) }

func (h *handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	event, err := h.readEvent(w, r)
	if err != nil {
		h.log.Warn("refused a request", "reason", err)
		http.Error(w, "the request is no event that Stripe has recently signed", http.StatusBadRequest)
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), eventTimeout)
	defer cancel()
	log := h.log.With("event", event.ID, "type", event.Type)
	customer, err := h.findCustomer(ctx, &event)
	if err == nil {
		log = log.With("customer", customer)
		err = h.followCustomer(ctx, log, customer)
	}
	switch reason, isIgnored := errors.AsType[ignored](err); {
	case isIgnored:
		log.Info("ignored the event", "reason", reason)
	case err != nil: // Stripe delivers the event again.
		log.Error("could not apply the event", "reason", err)
		http.Error(w, "the event was not applied", http.StatusInternalServerError)
	default:
		log.Info("applied the event")
	}
}

// readEvent returns the event in a request, or an error unless Stripe has recently signed it.
func (h *handler) readEvent(w http.ResponseWriter, r *http.Request) (stripe.Event, error) {
	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxEventBytes))
	if err != nil {
		return stripe.Event{}, err
	}
	// An event has the API version of its endpoint. findCustomer reads only IDs, which are the same in all versions.
	return stripe.ConstructEvent(body, r.Header.Get("Stripe-Signature"), h.signingSecret, stripe.WithIgnoreAPIVersionMismatch())
}

// findCustomer returns the ID of the customer whom an event concerns. If there is none, the error is of the type ignored.
func (h *handler) findCustomer(ctx context.Context, event *stripe.Event) (string, error) {
	field := func(name string) (text string) {
		if event.Data != nil {
			text, _ = event.Data.Object[name].(string)
		}
		return text
	}
	switch {
	case event.Account != "":
		return "", ignored("it belongs to a connected account")
	case field("object") == "customer":
		return field("id"), nil
	case field("customer") != "":
		return field("customer"), nil
	case field("payment_intent") != "": // A dispute names only its payment.
		payment, err := h.stripe.V1PaymentIntents.Retrieve(ctx, field("payment_intent"), nil)
		if err != nil {
			return "", fmt.Errorf("read the payment: %w", err)
		}
		if payment.Customer != nil {
			return payment.Customer.ID, nil
		}
	}
	return "", ignored("its object has no customer")
}

// followCustomer makes a customer's plan, period and balance agree with Stripe. It is safe to call at any time, for example also when
// the customer returns from the checkout.
func (h *handler) followCustomer(ctx context.Context, log *slog.Logger, customer string) error {
	return errors.Join(h.followSubscriptions(ctx, log, customer), h.followPayments(ctx, log, customer))
}
