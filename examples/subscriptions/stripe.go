package main

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"
)

// The types in this file have the fields of Stripe's objects that the handler reads, as of the API version 2025-03-31.basil.
// All of their times are in Unix seconds.

type event struct {
	ID      string `json:"id"`
	Type    string `json:"type"`
	Created int64  `json:"created"`
	Data    struct {
		Object json.RawMessage `json:"object"`
	} `json:"data"`
}

type subscription struct {
	Customer string `json:"customer"`
	Status   string `json:"status"`
	// CancelAt is the time of a scheduled cancellation, or 0.
	CancelAt          int64 `json:"cancel_at"`
	CancelAtPeriodEnd bool  `json:"cancel_at_period_end"`
	Items             struct {
		Data []subscriptionItem `json:"data"`
	} `json:"items"`
}

type subscriptionItem struct {
	PeriodStart int64 `json:"current_period_start"`
	PeriodEnd   int64 `json:"current_period_end"`
	Price       struct {
		// LookupKey is the name of a plan of the policy.
		LookupKey string `json:"lookup_key"`
	} `json:"price"`
}

// A payment is a PaymentIntent.
type payment struct {
	ID       string `json:"id"`
	Customer string `json:"customer"`
	Metadata struct {
		// Units is the number of units that the payment buys. It is 0 for the invoice of a subscription.
		Units int64 `json:"units,string"`
	} `json:"metadata"`
}

// A reversal is a dispute or a refunded charge.
type reversal struct {
	ID               string `json:"id"`
	PaymentID        string `json:"payment_intent"`
	IsRefundedInFull bool   `json:"refunded"`
}

// A stripeAccount verifies the events of one account at Stripe, and reads its payments.
type stripeAccount struct {
	client *http.Client
	// apiURL is the base URL of Stripe's API, without a final slash.
	apiURL, apiKey string
	// signingSecret belongs to the webhook endpoint.
	signingSecret string
}

const (
	maxEventBytes = 1 << 20
	// maxSignatureAge is the default of Stripe's own libraries. Stripe signs each attempt to deliver an event anew.
	maxSignatureAge = 5 * time.Minute
)

// readEvent returns the event in a request, or an error unless Stripe has recently signed it.
func (a *stripeAccount) readEvent(r *http.Request) (event, error) {
	body, err := io.ReadAll(io.LimitReader(r.Body, maxEventBytes))
	if err != nil {
		return event{}, err
	}
	if err := a.verifySignature(r.Header.Get("Stripe-Signature"), body); err != nil {
		return event{}, err
	}
	var e event
	err = json.Unmarshal(body, &e)
	return e, err
}

// verifySignature checks a header of the form "t=TIME,v1=SIGNATURE". The header has several signatures while the secret is rotated.
func (a *stripeAccount) verifySignature(header string, body []byte) error {
	var signedAt int64
	var signatures []string
	for field := range strings.SplitSeq(header, ",") {
		switch name, value, _ := strings.Cut(field, "="); name {
		case "t":
			signedAt, _ = strconv.ParseInt(value, 10, 64) // An invalid time fails the checks below.
		case "v1":
			signatures = append(signatures, value)
		}
	}
	if time.Since(time.Unix(signedAt, 0)) > maxSignatureAge {
		return errors.New("the signature is missing or too old")
	}
	mac := hmac.New(sha256.New, []byte(a.signingSecret))
	fmt.Fprintf(mac, "%d.%s", signedAt, body)
	want := hex.EncodeToString(mac.Sum(nil))
	for _, signature := range signatures {
		if hmac.Equal([]byte(signature), []byte(want)) {
			return nil
		}
	}
	return errors.New("the signature does not match")
}

// fetchPayment reads a payment from Stripe's API.
func (a *stripeAccount) fetchPayment(ctx context.Context, id string) (payment, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, a.apiURL+"/v1/payment_intents/"+url.PathEscape(id), nil)
	if err != nil {
		return payment{}, err
	}
	request.Header.Set("Authorization", "Bearer "+a.apiKey)
	response, err := a.client.Do(request)
	if err != nil {
		return payment{}, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return payment{}, fmt.Errorf("read the payment %s: %s", id, response.Status)
	}
	var p payment
	err = json.NewDecoder(response.Body).Decode(&p)
	return p, err
}
