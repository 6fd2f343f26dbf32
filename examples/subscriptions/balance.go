package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/big"
	"strconv"
	"strings"
	"time"

	"github.com/stripe/stripe-go/v87"

	"github.com/tkcoord/tkcoord/edge"
)

const (
	// maxPaymentAge is for how long the handler follows a payment. The cluster forgets the reference of a top-up after two years, so an
	// older payment would be added a second time.
	maxPaymentAge = 700 * 24 * time.Hour
	// maxRounds bounds how often followPayments reads the payments for one event.
	maxRounds = 5
	// maxUnits is the largest top-up that the cluster accepts.
	maxUnits = 1<<53 - 1
)

// A purchase is a payment that has bought units.
type purchase struct {
	paymentID string
	// units is what the customer keeps after all refunds and disputes. It may be 0.
	units int64
}

// followPayments makes the top-ups of a customer's balance agree with the payments. Another instance may have read a payment later and
// written sooner, so it repeats that until a round has nothing to change.
func (h *handler) followPayments(ctx context.Context, log *slog.Logger, customer string) error {
	for range maxRounds {
		purchases, err := h.readPurchases(ctx, log, customer)
		if err != nil || len(purchases) == 0 {
			return err
		}
		topUps, err := h.readTopUps(ctx, customer)
		if err != nil {
			return err
		}
		isSettled := true
		for _, p := range purchases {
			isChanged, err := h.followPurchase(ctx, customer, p, topUps[p.paymentID])
			if err != nil {
				return fmt.Errorf("payment %s: %w", p.paymentID, err)
			}
			isSettled = isSettled && !isChanged
		}
		if isSettled {
			return nil
		}
		log = slog.New(slog.DiscardHandler) // The next round would repeat the warnings.
	}
	return errors.New("the payments keep changing")
}

// followPurchase leaves one top-up with the units of p in force, or none if p has no units. topUps has all earlier top-ups of the
// payment. A top-up cannot be changed, so followPurchase replaces it: the first has the reference pi_1, and the next ones pi_1/2, pi_1/3
// and so on. It reports whether the top-ups did not agree with p.
func (h *handler) followPurchase(ctx context.Context, customer string, p purchase, topUps []edge.TopUp) (isChanged bool, _ error) {
	var outdated []string
	isMissing := p.units > 0
	for _, t := range topUps {
		switch {
		case !t.RevokedAt.IsZero():
		case isMissing && t.Amount == p.units:
			isMissing = false
		default:
			outdated = append(outdated, t.Reference)
		}
	}
	if isMissing { // The new top-up comes first, so that no request is denied in between.
		reference := p.paymentID
		if len(topUps) > 0 {
			reference += "/" + strconv.Itoa(len(topUps)+1)
		}
		err := h.keys.TopUp(ctx, balancePolicy, customer, p.units, reference)
		if errors.Is(err, edge.ErrReferenceReused) { // Another instance has added another amount, and the next round compares that.
			return true, nil
		}
		if err != nil {
			return false, fmt.Errorf("top up: %w", err)
		}
	}
	for _, reference := range outdated {
		if _, err := h.keys.RevokeTopUp(ctx, balancePolicy, customer, reference); err != nil {
			return false, fmt.Errorf("revoke a top-up: %w", err)
		}
	}
	return isMissing || len(outdated) > 0, nil
}

// readTopUps returns the top-ups of a customer, including the revoked ones, by the ID of their payment.
func (h *handler) readTopUps(ctx context.Context, customer string) (map[string][]edge.TopUp, error) {
	byPayment := make(map[string][]edge.TopUp)
	for t, err := range h.keys.TopUps(ctx, balancePolicy, edge.TopUpQuery{Key: customer}) {
		if err != nil {
			return nil, fmt.Errorf("read the top-ups: %w", err)
		}
		paymentID, _, _ := strings.Cut(t.Reference, "/")
		byPayment[paymentID] = append(byPayment[paymentID], t)
	}
	return byPayment, nil
}

// readPurchases returns the successful payments of a customer that have units in their metadata.
func (h *handler) readPurchases(ctx context.Context, log *slog.Logger, customer string) (all []purchase, _ error) {
	params := &stripe.PaymentIntentListParams{Customer: &customer}
	params.Limit = new(int64(100))
	params.AddExpand("data.latest_charge")
	for payment, err := range h.stripe.V1PaymentIntents.List(ctx, params).All(ctx) {
		if err != nil {
			return nil, fmt.Errorf("read the payments: %w", err)
		}
		text, buysUnits := payment.Metadata["units"] // The payment of a subscription's invoice has none.
		if !buysUnits || payment.Status != stripe.PaymentIntentStatusSucceeded {
			continue
		}
		units, err := strconv.ParseInt(text, 10, 64)
		switch {
		case err != nil || units < 1 || units > maxUnits:
			log.Warn("ignored a payment", "payment", payment.ID, "reason", fmt.Sprintf("its units, %q, are no valid number above 0", text))
			continue
		case time.Since(time.Unix(payment.Created, 0)) > maxPaymentAge:
			log.Info("ignored a payment", "payment", payment.ID, "reason", "it is older than 700 days, so its units stay as they are")
			continue
		}
		returned, err := h.readReturnedAmount(ctx, payment)
		if err != nil {
			return nil, fmt.Errorf("payment %s: %w", payment.ID, err)
		}
		all = append(all, purchase{payment.ID, units - shareOf(units, returned, payment.AmountReceived)})
	}
	return all, nil
}

// readReturnedAmount returns how much of a payment has gone back to the customer by refunds and disputes, in the payment's currency.
func (h *handler) readReturnedAmount(ctx context.Context, payment *stripe.PaymentIntent) (int64, error) {
	charge := payment.LatestCharge
	if charge == nil {
		return 0, nil
	}
	returned := charge.AmountRefunded // It falls again if a refund fails.
	if !charge.Disputed {
		return returned, nil
	}
	for dispute, err := range h.stripe.V1Disputes.List(ctx, &stripe.DisputeListParams{PaymentIntent: &payment.ID}).All(ctx) {
		if err != nil {
			return 0, fmt.Errorf("read the disputes: %w", err)
		}
		if withdrawsFunds(dispute) {
			returned += dispute.Amount
		}
	}
	return returned, nil
}

// withdrawsFunds reports whether the disputed amount is with the customer at present.
func withdrawsFunds(d *stripe.Dispute) bool {
	switch {
	case d.Status == stripe.DisputeStatusWon:
		return false
	case strings.HasPrefix(string(d.Status), "warning_"): // An inquiry moves no money.
		return false
	case d.Status == stripe.DisputeStatusPrevented: // It was either blocked, or resolved by paying the customer.
		return len(d.BalanceTransactions) > 0
	}
	return true
}

// shareOf returns units × part / whole, rounded down, and at most units. No argument is negative.
func shareOf(units, part, whole int64) int64 {
	switch {
	case part == 0:
		return 0
	case part >= whole:
		return units
	}
	product := new(big.Int).Mul(big.NewInt(units), big.NewInt(part))
	return product.Div(product, big.NewInt(whole)).Int64()
}
