package workload

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// An httpRequester makes requests through the HTTP API. It sends each request once, and moves on to the next URL after a failure. It
// declares the bodies itself, from the reference of that API, as a user's program would.
type httpRequester struct {
	client *http.Client
	urls   []string
	token  string
	// failovers selects the URL in use.
	failovers atomic.Int64
}

// maxConnections bounds the connections of one client to one node. Without it, the handshakes after an outage overload a small machine.
const maxConnections = 128

func (r *program) newHTTPRequester() (*httpRequester, error) {
	transport := &http.Transport{MaxConnsPerHost: maxConnections, MaxIdleConnsPerHost: maxConnections, ForceAttemptHTTP2: true}
	if r.TLS != (pki.Files{}) {
		roots, rootsErr := pki.ReadPool(r.TLS.CA)
		certificate, err := tls.LoadX509KeyPair(r.TLS.Cert, r.TLS.Key)
		if err := errors.Join(rootsErr, err); err != nil {
			return nil, err
		}
		transport.TLSClientConfig = &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{certificate}}
	}
	return &httpRequester{client: &http.Client{Transport: transport}, urls: r.BlackBox.URLs, token: r.BlackBox.Token}, nil
}

// A body is the JSON object of a request.
type body map[string]any

// post makes one call. It sets r.Received and r.Outcome, and decodes the response into response if that outcome is OK.
func (c *httpRequester) post(ctx context.Context, path string, request body, response any, r *history.Request) {
	failovers := c.failovers.Load()
	status, data, err := c.send(ctx, c.urls[failovers%int64(len(c.urls))]+path, request)
	r.Received = history.Now()
	if err != nil || status >= http.StatusInternalServerError {
		c.failovers.CompareAndSwap(failovers, failovers+1)
	}
	var problem struct{ Reason string }
	if status == http.StatusTooManyRequests && isDenial(data) {
		status = http.StatusOK
	}
	if status != http.StatusOK {
		response = &problem
	}
	if err == nil {
		err = json.Unmarshal(data, response)
	}
	switch {
	case errors.Is(err, syscall.ECONNREFUSED):
		r.Outcome, r.Reason = history.Fail, err.Error()
	case err != nil:
		r.Outcome, r.Reason = history.Info, err.Error()
	case status == http.StatusOK:
		r.Outcome = history.OK
	case reason.IsOutcomeUnknown(problem.Reason):
		r.Outcome, r.Reason = history.Info, fmt.Sprint(status, " ", problem.Reason)
	default:
		r.Outcome, r.Reason = history.Fail, fmt.Sprint(status, " ", problem.Reason)
		r.IsRejected = status < http.StatusInternalServerError && status != http.StatusTooManyRequests
	}
}

// isDenial reports whether the body of a response with the status 429 is a decision, and not an error.
func isDenial(body []byte) bool {
	var decision struct{ Allowed, Acquired *bool }
	return json.Unmarshal(body, &decision) == nil && (decision.Allowed != nil || decision.Acquired != nil)
}

// send posts request to url, and returns the status and the body of the response.
func (c *httpRequester) send(ctx context.Context, url string, request body) (status int, _ []byte, _ error) {
	text, err := json.Marshal(request)
	if err != nil {
		return 0, nil, err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(text))
	if err != nil {
		return 0, nil, err
	}
	req.Header.Set("Content-Type", "application/json")
	if c.token != "" {
		req.Header.Set("Authorization", "Bearer "+c.token)
	}
	res, err := c.client.Do(req)
	if err != nil {
		return 0, nil, err
	}
	defer res.Body.Close()
	data, err := io.ReadAll(res.Body)
	return res.StatusCode, data, err
}

func (c *httpRequester) call(ctx context.Context, s *check.Stream, r *history.Request) {
	if s.Hold > 0 {
		c.occupy(ctx, s, r)
		return
	}
	request := body{"policy": s.Policy, "key": r.Key, "cost": s.Cost}
	if s.Plan != "" {
		request["plan"] = s.Plan
	}
	if s.Wait > 0 {
		request["wait_ms"] = s.Wait.Milliseconds()
	}
	var d struct {
		Allowed, Fallback bool
		Reason, Window    string
		ResetAt           escrow.Millis `json:"reset_at_ms"`
		ChargedAt         escrow.Millis `json:"charged_at_ms"`
		FromBalance       int64         `json:"from_balance"`
	}
	ctx, cancel := context.WithTimeout(ctx, decisionTimeout+s.Wait)
	defer cancel()
	c.post(ctx, "/v1/check", request, &d, r)
	if r.Outcome != history.OK {
		return
	}
	r.Allowed, r.Window, r.Fallback, r.FromBalance = d.Allowed, d.Window, d.Fallback, d.FromBalance
	r.ResetAt, r.ChargedAt = d.ResetAt, d.ChargedAt
	if !d.Allowed {
		r.Reason = d.Reason
	}
}

// permitWait is for how long a request waits for permits. That lets the SDK's limiters return idle shares, for which they wait too.
const permitWait = 100 * time.Millisecond

// occupy takes permits, and holds them for the stream's time or until they expire.
func (c *httpRequester) occupy(ctx context.Context, s *check.Stream, r *history.Request) {
	request := body{"policy": s.Policy, "permits": s.Cost, "ttl_ms": (s.Hold + time.Second).Milliseconds()}
	request["wait_ms"] = permitWait.Milliseconds()
	if r.Key != "" {
		request["key"] = r.Key
	}
	var permit struct {
		Acquired   bool
		ID, Reason string
		TTL        int64 `json:"ttl_ms"`
		Waited     int64 `json:"waited_ms"`
	}
	deciding, cancel := context.WithTimeout(ctx, decisionTimeout)
	defer cancel()
	c.post(deciding, "/v1/permits/acquire", request, &permit, r)
	r.Allowed = r.Outcome == history.OK && permit.Acquired
	if !r.Allowed {
		r.Reason += permit.Reason
		return
	}
	expiry := r.Sent.Add(time.Duration(permit.Waited+permit.TTL) * time.Millisecond)
	held := heldFor(ctx, s.Policy, 0, func() bool { return history.Now() < expiry }, s.Hold)
	r.HeldFrom, r.HeldUntil = held.First, held.Last
	releasing, cancel := context.WithTimeout(ctx, decisionTimeout)
	defer cancel()
	// Permits expire if their release fails.
	c.post(releasing, "/v1/permits/release", body{"id": permit.ID}, &struct{}{}, &history.Request{})
}

// startKeyChanges starts the top-ups and the pauses of all streams, which go on until ctx ends.
func (r *program) startKeyChanges(ctx context.Context, c *httpRequester, work *sync.WaitGroup) {
	for i, s := range r.BlackBox.Streams {
		if s.Balance != "" {
			work.Go(func() {
				for n := 0; ctx.Err() == nil; n++ {
					change := history.KeyChange{Policy: s.Balance, Key: s.Key, Action: history.TopUp, Amount: s.TopUp}
					r.changeKey(ctx, c, 2*i, change, body{"amount": s.TopUp, "reference": fmt.Sprint(r.Client, "-", i, "-", n)})
					wait(ctx, time.Second)
				}
			})
		}
		if s.Pause > 0 {
			work.Go(func() {
				for ctx.Err() == nil {
					change := history.KeyChange{Policy: s.Policy, Key: s.Key, Action: history.Pause, Amount: s.Pause.Milliseconds()}
					r.changeKey(ctx, c, 2*i+1, change, body{"duration_ms": change.Amount})
					wait(ctx, pauseInterval)
				}
			})
		}
	}
}

// changeKey makes a top-up or a pause with the given further fields, and records it in a lane. It retries the call, which is safe for
// both, until it succeeds or ctx ends.
func (r *program) changeKey(ctx context.Context, c *httpRequester, lane int, change history.KeyChange, request body) {
	path := map[history.KeyAction]string{history.TopUp: "/v1/keys/topup", history.Pause: "/v1/keys/pause"}[change.Action]
	request["policy"], request["key"] = change.Policy, change.Key
	op := r.record.Call(history.Call{Kind: history.KindKey, Lane: lane, Key: &change})
	var response struct {
		PausedUntil escrow.Millis `json:"paused_until_ms"`
	}
	for ctx.Err() == nil {
		attempt, cancel := context.WithTimeout(ctx, decisionTimeout)
		var result history.Request
		c.post(attempt, path, request, &response, &result)
		cancel()
		if result.Outcome == history.OK {
			r.record.Return(history.Return{Op: op, At: result.Received, Outcome: history.OK, PausedUntil: response.PausedUntil})
			return
		}
		wait(ctx, 100*time.Millisecond)
	}
}
