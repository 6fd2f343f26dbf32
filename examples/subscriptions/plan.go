package main

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/stripe/stripe-go/v87"

	"github.com/tkcoord/tkcoord/edge"
)

// plansByRank lists the plans from the lowest to the highest. A customer with several subscriptions gets the highest of their plans.
var plansByRank = []string{"pro", "team"}

// An entitlement is the plan that one item of a subscription gives to its customer. Its times are in Unix seconds.
type entitlement struct {
	plan                   string
	periodStart, periodEnd int64
	// endsAt is when the plan will end without any further change, or 0.
	endsAt int64
	// subscribedAt is when the subscription was created.
	subscribedAt int64
	isTrial      bool
}

// followSubscriptions sets the plan and the period that a customer's subscriptions give, or removes the plan.
func (h *handler) followSubscriptions(ctx context.Context, log *slog.Logger, customer string) error {
	// The change gets the time before the read as its event time, so that the cluster ignores it if another instance has read later and
	// written sooner. The time is the cluster's, because the clocks of the instances may differ.
	before, err := h.keys.Get(ctx, planPolicy, customer)
	if err != nil {
		return fmt.Errorf("read the cluster's time: %w", err)
	}
	all, err := h.readEntitlements(ctx, log, customer)
	if err != nil {
		return err
	}
	// Without a subscription, the key keeps its period, so that a cancellation gives no new quota.
	change := edge.KeyChange{Key: customer, EventTime: before.Now, Remove: []edge.KeyPart{edge.PartPlan}}
	if len(all) > 0 {
		change.Record = chooseRecord(all)
	}
	if _, err := h.keys.Apply(ctx, planPolicy, change); err != nil {
		return fmt.Errorf("store the plan: %w", err)
	}
	return nil
}

// chooseRecord returns the record that a customer's entitlements give. all must not be empty.
func chooseRecord(all []entitlement) edge.KeyRecord {
	// A trial beside a paid subscription sets no period, because its start and its end would each begin a new quota without a payment.
	paid := slices.DeleteFunc(slices.Clone(all), func(e entitlement) bool { return e.isTrial })
	billed := findHighest(all)
	if len(paid) > 0 {
		billed = findHighest(paid)
	}
	record := edge.KeyRecord{
		Plan: findHighest(all).plan, PeriodStart: time.Unix(billed.periodStart, 0), PeriodEnd: time.Unix(billed.periodEnd, 0),
	}
	// The plan expires only with the last entitlement. An earlier expiry would leave a paying customer without any plan until the next
	// event arrives.
	if !slices.ContainsFunc(all, func(e entitlement) bool { return e.endsAt == 0 }) {
		last := slices.MaxFunc(all, func(a, b entitlement) int { return cmp.Compare(a.endsAt, b.endsAt) })
		record.PlanExpiresAt = time.Unix(last.endsAt, 0)
	}
	return record
}

// findHighest returns the entitlement with the highest plan, or the newest among equal ones. all must not be empty.
func findHighest(all []entitlement) entitlement {
	return slices.MaxFunc(all, func(a, b entitlement) int {
		rankA, rankB := slices.Index(plansByRank, a.plan), slices.Index(plansByRank, b.plan)
		return cmp.Or(cmp.Compare(rankA, rankB), cmp.Compare(a.subscribedAt, b.subscribedAt))
	})
}

// readEntitlements returns the entitlements of all subscriptions of a customer.
func (h *handler) readEntitlements(ctx context.Context, log *slog.Logger, customer string) (all []entitlement, _ error) {
	params := &stripe.SubscriptionListParams{Customer: &customer} // The list leaves out cancelled subscriptions.
	params.AddExpand("data.latest_invoice")
	for s, err := range h.stripe.V1Subscriptions.List(ctx, params).All(ctx) {
		if err != nil {
			return nil, fmt.Errorf("read the subscriptions: %w", err)
		}
		if !isInForce(s) {
			continue
		}
		ofItems, err := h.readEntitlementsOf(ctx, s)
		if err != nil {
			return nil, fmt.Errorf("subscription %s: %w", s.ID, err)
		}
		if len(ofItems) == 0 {
			log.Warn("ignored a subscription", "subscription", s.ID, "reason", "none of its products has a plan in its metadata")
		}
		for _, e := range ofItems {
			if !slices.Contains(plansByRank, e.plan) {
				log.Warn("ranked a plan lowest", "subscription", s.ID, "plan", e.plan, "reason", "plansByRank does not list it")
			}
		}
		all = append(all, ofItems...)
	}
	return all, nil
}

// isInForce reports whether a subscription gives its customer a plan at present.
func isInForce(s *stripe.Subscription) bool {
	// In these two cases, Stripe leaves the status of the subscription as it is.
	invoice := cmp.Or(s.LatestInvoice, &stripe.Invoice{})
	isPausedAndUnpaid := s.PauseCollection != nil && invoice.Status != stripe.InvoiceStatusPaid
	isFirstInvoice := invoice.BillingReason == stripe.InvoiceBillingReasonSubscriptionCreate
	hasFirstDebitFailed := isFirstInvoice && invoice.Status == stripe.InvoiceStatusVoid // A bank debit can fail after days.
	if isPausedAndUnpaid || hasFirstDebitFailed {
		return false
	}
	switch s.Status {
	case stripe.SubscriptionStatusTrialing, stripe.SubscriptionStatusActive:
		return true
	case stripe.SubscriptionStatusPastDue: // Stripe still retries the payment. Without the plan, requests would spend the balance.
		return true
	default:
		return false
	}
}

// readEntitlementsOf returns an entitlement for each item of s whose product names a plan. The plan belongs to the product, because a
// product has several prices: monthly and yearly ones, and those from before a price rise.
func (h *handler) readEntitlementsOf(ctx context.Context, s *stripe.Subscription) (all []entitlement, _ error) {
	params := &stripe.SubscriptionItemListParams{Subscription: &s.ID}
	params.AddExpand("data.price.product")
	for item, err := range h.stripe.V1SubscriptionItems.List(ctx, params).All(ctx) {
		if err != nil {
			return nil, fmt.Errorf("read the items: %w", err)
		}
		e := entitlement{
			plan: item.Price.Product.Metadata["plan"], periodStart: item.CurrentPeriodStart, periodEnd: item.CurrentPeriodEnd,
			endsAt: s.CancelAt, subscribedAt: s.Created, isTrial: s.Status == stripe.SubscriptionStatusTrialing,
		}
		if endsWithPeriod := s.CancelAtPeriodEnd || pausesNextInvoice(s, e.periodEnd); endsWithPeriod {
			e.endsAt = min(cmp.Or(e.endsAt, e.periodEnd), e.periodEnd)
		}
		if e.plan != "" {
			all = append(all, e)
		}
	}
	return all, nil
}

// pausesNextInvoice reports whether the collection of payments is still paused at the end of the period, in Unix seconds.
func pausesNextInvoice(s *stripe.Subscription, periodEnd int64) bool {
	pause := s.PauseCollection
	return pause != nil && (pause.ResumesAt == 0 || pause.ResumesAt > periodEnd)
}
