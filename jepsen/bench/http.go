package bench

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
)

// httpChecks compares the processor time that the nodes spend on a check over HTTP with that of a
// unary gRPC check. Each caller has its own HTTP connection, while the gRPC callers share a few
// connections.
func (c *Config) httpChecks(ctx context.Context, r *Report) error {
	var t contest
	defer t.close()
	cl, err := startCluster(ctx, c, "http", "--api=127.0.0.1:0")
	if err != nil {
		return err
	}
	t.onClose(cl.stop)
	var urls []string
	for _, n := range cl.Nodes {
		line, err := n.AwaitReady(ctx)
		if err != nil {
			return err
		}
		_, address, _ := strings.Cut(line, " api=")
		urls = append(urls, "http://"+strings.TrimSpace(address)+"/v1/check")
	}
	client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: checkCallers}}
	t.onClose(client.CloseIdleConnections)
	t.add(checksOverHTTP, checkCallers, cl.cpu, func(ctx context.Context, route int, key string) error {
		return checkOverHTTP(ctx, client, urls[route%len(urls)], key)
	})
	if err := t.addUnary(checksOverGRPC, checkCallers, cl, cl.Addresses()...); err != nil {
		return err
	}
	return t.run(ctx, c, r)
}

// checkOverHTTP sends one check, which must be allowed.
func checkOverHTTP(ctx context.Context, client *http.Client, url, key string) error {
	body := fmt.Sprintf(`{"policy": %q, "key": %q, "cost": 1}`, strictPolicy, key)
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader(body))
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
