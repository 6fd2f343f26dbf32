package restore

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"slices"
	"time"
)

const policies = `version: 2
policies:
  tokens: { limit: 100, period: month, billingPeriods: true, then: credits, plans: { pro: { limit: 500 }, team: { limit: 2000 } } }
  credits: { limit: 0, period: never }
  calls: { limit: 1000000000, period: year }
`

// An account is what a customer expects the cluster to know.
type account struct {
	// Bought and Drawn are the sums of the top-ups, and of what the balance has paid. Calls is the usage under the policy calls.
	Bought, Drawn, Calls int64
	Plan                 string
	// PeriodStart and PeriodEnd are in Unix ms.
	PeriodStart, PeriodEnd int64
}

// A booking is a customer's account after one operation.
type booking struct {
	account
	// at is when the operation was acknowledged. It is zero if that has not happened, and the operation may then have drawn up to
	// mayDraw further units.
	at      time.Time
	mayDraw int64
}

func (b *booking) matches(a account) bool {
	drawn := a.Drawn - b.Drawn
	a.Drawn = b.Drawn
	return a == b.account && 0 <= drawn && drawn <= b.mayDraw
}

// A customer makes one operation after the other through the HTTP API, and keeps books of them. It is not safe for concurrent use.
type customer struct {
	key    string
	urls   []string
	client *http.Client
	random *rand.Rand
	// operations numbers the idempotency keys and the references, and attempts selects the URL.
	operations, attempts int
	// books begins with the account at the start of the round.
	books []booking
}

func newCustomer(i int, seed uint64, urls []string) *customer {
	return &customer{
		key: fmt.Sprint("customer-", i), urls: urls, client: &http.Client{Transport: &http.Transport{}, Timeout: 5 * time.Second},
		random: rand.New(rand.NewPCG(seed, uint64(i))), attempts: i, books: []booking{{at: time.Now()}},
	}
}

// A body is the JSON object of a request.
type body map[string]any

// shop makes operations until ctx ends.
func (c *customer) shop(ctx context.Context) error {
	for sleep(ctx, 5*time.Millisecond) == nil {
		c.operations++
		next := booking{account: c.books[len(c.books)-1].account}
		path, request := c.chooseOperation(&next)
		c.books = append(c.books, next)
		var response struct {
			Allowed     bool
			FromBalance int64 `json:"from_balance"`
		}
		if err := c.call(ctx, http.MethodPost, path, request, &response); err != nil {
			if ctx.Err() != nil {
				break
			}
			return err
		}
		next.Drawn += response.FromBalance
		next.at, next.mayDraw = time.Now(), 0
		c.books[len(c.books)-1] = next
	}
	return nil
}

// chooseOperation returns a random request, and books its effect in next.
func (c *customer) chooseOperation(next *booking) (path string, request body) {
	amount := 1 + c.random.Int64N(100)
	switch n := c.random.IntN(20); {
	case n < 4:
		next.Bought += amount
		return "/v1/keys/topup", body{"policy": "credits", "key": c.key, "amount": amount, "reference": c.operationID()}
	case n < 12:
		next.mayDraw = amount
		return "/v1/check", body{"policy": "tokens", "key": c.key, "cost": amount}
	case n < 18:
		next.Calls += amount
		return "/v1/check", body{"policy": "calls", "key": c.key, "cost": amount}
	case n < 19: // The customer subscribes, upgrades, downgrades or cancels.
		next.Plan = []string{"", "pro", "team"}[c.random.IntN(3)]
		return "/v1/keys/set", body{"policy": "tokens", "key": c.key, "plan": next.Plan}
	}
	now := time.Now()
	next.PeriodStart, next.PeriodEnd = now.UnixMilli(), now.AddDate(0, 1, 0).UnixMilli()
	return "/v1/keys/set", body{"policy": "tokens", "key": c.key, "period_start_ms": next.PeriodStart, "period_end_ms": next.PeriodEnd}
}

func (c *customer) operationID() string { return fmt.Sprint(c.key, "-", c.operations) }

// errTryAgain means that a call has no definite outcome.
var errTryAgain = errors.New("the call has failed")

// call repeats a call under one idempotency key until it has a definite outcome, or ctx ends.
func (c *customer) call(ctx context.Context, method, path string, request body, response any) error {
	for {
		err := c.send(ctx, method, c.urls[c.attempts%len(c.urls)]+path, request, response)
		if !errors.Is(err, errTryAgain) {
			return err
		}
		c.attempts++
		if sleep(ctx, 50*time.Millisecond) != nil {
			return err
		}
	}
}

func (c *customer) send(ctx context.Context, method, url string, request body, response any) error {
	var text []byte
	if request != nil {
		text, _ = json.Marshal(request) // Strings and numbers can always be encoded.
	}
	req, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(text))
	if err != nil {
		return err
	}
	if request != nil {
		req.Header.Set("Idempotency-Key", c.operationID())
	}
	res, err := c.client.Do(req)
	if err != nil {
		return fmt.Errorf("%w: %w", errTryAgain, err)
	}
	defer res.Body.Close()
	data, err := io.ReadAll(res.Body)
	isDenial := res.StatusCode == http.StatusTooManyRequests && res.Header.Get("Content-Type") == "application/json"
	switch {
	case err == nil && isDenial:
	case err != nil || res.StatusCode == http.StatusTooManyRequests || res.StatusCode >= http.StatusInternalServerError:
		return fmt.Errorf("%w: %s: %s", errTryAgain, res.Status, data)
	case res.StatusCode != http.StatusOK:
		return fmt.Errorf("%s %s: %s: %s", url, text, res.Status, data)
	}
	return json.Unmarshal(data, response)
}

// readAccount returns what the cluster knows about the customer.
func (c *customer) readAccount(ctx context.Context) (account, error) {
	var credits, calls, tokens struct {
		Used     int64
		ToppedUp int64 `json:"topped_up"`
		Record   struct {
			Plan        string
			PeriodStart int64 `json:"period_start_ms"`
			PeriodEnd   int64 `json:"period_end_ms"`
		}
	}
	get := func(policy string, status any) error {
		return c.call(ctx, http.MethodGet, "/v1/key?policy="+policy+"&key="+c.key, nil, status)
	}
	err := errors.Join(get("credits", &credits), get("calls", &calls), get("tokens", &tokens))
	return account{credits.ToppedUp, credits.Used, calls.Used, tokens.Record.Plan, tokens.Record.PeriodStart, tokens.Record.PeriodEnd}, err
}

// An outcome says what a restore has done to the acknowledged operations of a round.
type outcome struct {
	kept, lost int
	// longestLoss is how long before the loss of the cluster the first lost operation was acknowledged.
	longestLoss time.Duration
}

// reconcile checks that the cluster has the account as it was after one of the operations, and lacks none that was acknowledged more than
// maxLoss before lostAt. The books then begin anew with that account.
func (c *customer) reconcile(ctx context.Context, lostAt time.Time) (o outcome, _ error) {
	got, err := c.readAccount(ctx)
	if err != nil {
		return o, err
	}
	books := c.books
	c.books = []booking{{account: got, at: time.Now()}}
	for i, b := range slices.Backward(books) {
		if b.matches(got) {
			o.kept = i
			break
		}
		if i == 0 {
			return o, fmt.Errorf("%s has %+v, which it never had; its books end with %+v", c.key, got, books[len(books)-1].account)
		}
		if !b.at.IsZero() {
			o.lost, o.longestLoss = o.lost+1, max(0, lostAt.Sub(b.at))
		}
	}
	if o.longestLoss > maxLoss || o.kept == 0 {
		return o, fmt.Errorf("%s has kept %d operations, and has lost %d of the last %v", c.key, o.kept, o.lost, o.longestLoss)
	}
	return o, nil
}
