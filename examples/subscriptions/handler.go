package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"time"

	"github.com/tkcoord/tkcoord/edge"
)

// A handler applies Stripe's events, which may arrive late, repeatedly and in any order.
type handler struct {
	keys   *edge.Keys
	stripe *stripeAccount
}

func (h *handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	e, err := h.stripe.readEvent(r)
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), 10*time.Second)
	defer cancel()
	switch e.Type {
	case "customer.subscription.created", "customer.subscription.updated",
		"customer.subscription.deleted":
		err = h.followSubscription(ctx, e)
	case "payment_intent.succeeded":
		err = h.addPurchase(ctx, e)
	case "charge.refunded", "charge.dispute.funds_withdrawn", "charge.dispute.funds_reinstated":
		err = h.followReversal(ctx, e)
	}
	if err != nil { // Every call is safe to repeat, so Stripe may deliver the event again.
		log.Printf("event %s: %v", e.ID, err)
		http.Error(w, "the event was not applied", http.StatusInternalServerError)
	}
}

// followSubscription sets the plan and the period of a subscription, or unsets the plan.
func (h *handler) followSubscription(ctx context.Context, e event) error {
	var s subscription
	if err := json.Unmarshal(e.Data.Object, &s); err != nil {
		return err
	}
	change := edge.KeyChange{Key: s.Customer, EventTime: time.Unix(e.Created, 0)}
	switch s.Status {
	case "incomplete", "incomplete_expired":
		return nil // The subscription never began, and the customer may have another by now.
	case "trialing", "active":
		if len(s.Items.Data) != 1 || s.Items.Data[0].Price.LookupKey == "" {
			return fmt.Errorf("the subscription of %s needs one price with a lookup key", s.Customer)
		}
		item, record := s.Items.Data[0], &change.Record
		record.Plan = item.Price.LookupKey
		record.PeriodStart = time.Unix(item.PeriodStart, 0)
		record.PeriodEnd = time.Unix(item.PeriodEnd, 0)
		if s.CancelAt != 0 {
			record.PlanExpiresAt = time.Unix(s.CancelAt, 0)
		} else if s.CancelAtPeriodEnd {
			record.PlanExpiresAt = record.PeriodEnd
		}
	default:
		change.Remove = []edge.KeyPart{edge.PartPlan}
		// Stripe's times are whole seconds. Within one second, the end of a subscription is last.
		change.EventTime = change.EventTime.Add(time.Millisecond)
	}
	_, err := h.keys.Apply(ctx, "tokens", change)
	return err
}

// addPurchase gives a customer the units that a payment has bought.
func (h *handler) addPurchase(ctx context.Context, e event) error {
	var p payment
	if err := json.Unmarshal(e.Data.Object, &p); err != nil || p.Metadata.Units == 0 {
		return err
	}
	return h.topUp(ctx, p, p.ID)
}

// followReversal takes back the units of a payment that is refunded in full or disputed. It
// returns them if the dispute is won.
func (h *handler) followReversal(ctx context.Context, e event) error {
	var r reversal
	if err := json.Unmarshal(e.Data.Object, &r); err != nil || r.PaymentID == "" {
		return err
	}
	if e.Type == "charge.refunded" && !r.IsRefundedInFull {
		return nil
	}
	p, err := h.stripe.fetchPayment(ctx, r.PaymentID)
	if err != nil || p.Metadata.Units == 0 {
		return err
	}
	wonDispute := p.ID + "-won"
	switch e.Type {
	case "charge.dispute.funds_reinstated":
		return h.topUp(ctx, p, wonDispute)
	case "charge.refunded":
		return errors.Join(h.revoke(ctx, p, p.ID), h.revoke(ctx, p, wonDispute))
	}
	return h.revoke(ctx, p, p.ID)
}

// revoke takes back the top-up with a reference. The event that adds it may still be on its way,
// and has no effect after the top-up here.
func (h *handler) revoke(ctx context.Context, p payment, reference string) error {
	if err := h.topUp(ctx, p, reference); err != nil {
		return err
	}
	_, err := h.keys.RevokeTopUp(ctx, "balance", p.Customer, reference)
	return err
}

// topUp adds the units of a payment, unless they were added with this reference before.
func (h *handler) topUp(ctx context.Context, p payment, reference string) error {
	if p.Customer == "" {
		return fmt.Errorf("the payment %s has no customer", p.ID)
	}
	options := edge.TopUpOptions{Reference: reference}
	_, err := h.keys.TopUpWith(ctx, "balance", p.Customer, p.Metadata.Units, options)
	return err
}
