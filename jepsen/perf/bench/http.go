package bench

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
)

// enterHTTP adds the contenders that send checks over HTTP to all nodes of a cluster. Each caller
// has its own connection.
func (t *contest) enterHTTP(ctx context.Context, cl *cluster) error {
	addresses, err := cl.listeners(ctx, "api")
	if err != nil {
		return err
	}
	client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: checkCallers}}
	t.onClose(client.CloseIdleConnections)
	checkUnder := func(policy string) checkFunc {
		return func(ctx context.Context, route int, key string) error {
			return checkOverHTTP(ctx, client, "http://"+addresses[route%len(addresses)]+"/v1/check", policy, key)
		}
	}
	t.addTwice(httpChecks, cl.cpu, checkUnder(strictPolicy))
	t.add(busyHTTPChecks, checkCallers, cl.cpu, checkUnder(defaultPolicy)).traffic = demand{keys: busyKeys, after: busyWarmUp}
	return nil
}

// checkOverHTTP sends one check, which must be allowed.
func checkOverHTTP(ctx context.Context, client *http.Client, url, policy, key string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader(checkBody(policy, key)))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")
	res, err := client.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	if err != nil {
		return err
	}
	var decision struct {
		Allowed bool `json:"allowed"`
	}
	if json.Unmarshal(text, &decision) != nil || !decision.Allowed {
		return fmt.Errorf("%w: %s %s", errDenied, res.Status, text)
	}
	return nil
}

// checkBody returns the body of a request to /v1/check.
func checkBody(policy, key string) string {
	return fmt.Sprintf(`{"policy": %q, "key": %q, "cost": 1}`, policy, key)
}
