package server_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// A counter sends requests to one cluster, and counts those that are admitted.
type counter struct {
	*testing.T
	*testcluster.Cluster
	client throttlekitv1.RateLimiterClient
}

func newCounter(t *testing.T, c *testcluster.Cluster) counter {
	return counter{t, c, throttlekitv1.NewRateLimiterClient(c.Conn())}
}

// admitted sends n requests with a cost of 1. Policies whose names begin with "tokens" get debits.
func (c counter) admitted(policy, key string, n int) (admitted int) {
	for range n {
		ctx, cancel := context.WithTimeout(c.Context(), 3*time.Second)
		var res interface {
			GetDecision() *throttlekitv1.Decision
		}
		if strings.HasPrefix(policy, "tokens") {
			res, _ = c.client.Debit(ctx, &throttlekitv1.DebitRequest{Policy: policy, Key: key, Tokens: 1})
		} else {
			res, _ = c.client.Check(ctx, &throttlekitv1.CheckRequest{Policy: policy, Key: key})
		}
		cancel()
		if res.GetDecision().GetAllowed() {
			admitted++
		}
	}
	return admitted
}

func (c counter) want(policy, key string, n, want int) {
	c.Helper()
	if got := c.admitted(policy, key, n); got != want {
		c.Errorf("%s/%s: %d of %d requests were admitted, want %d", policy, key, got, n, want)
	}
}

// settleTime is enough for regions to notice a partition or its end.
const settleTime = 10 * time.Second
