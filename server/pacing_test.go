package server_test

import (
	"context"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// pacedPolicies lets a request of the policy "paced" pass every 200 ms.
const pacedPolicies = `version: 2
policies:
  paced: {strategy: leakyBucket, limit: 5, period: 1s, maxDelay: 2s}
  wide: {strategy: gcra, limit: 1000000, period: 1s}
domains: {shop: {paced: {policy: paced}}}
`

// pacedCalls returns, for each way to make a request under the policy "paced", a function that reports
// whether a request for a key is allowed. No such client knows the field delay_ms.
func pacedCalls(t *testing.T, cluster *testcluster.Cluster) map[string]func(context.Context, string) bool {
	client, envoy := throttlekitv1.NewRateLimiterClient(cluster.Conn()), cluster.EnvoyConn()
	allowed := func(d *throttlekitv1.Decision, err error) bool {
		if err != nil || d.DelayMs != 0 {
			t.Errorf("got %v, %v; want a decision without a delay", d, err)
		}
		return d.GetAllowed()
	}
	return map[string]func(context.Context, string) bool{
		"Check": func(ctx context.Context, key string) bool {
			res, err := client.Check(ctx, &throttlekitv1.CheckRequest{Policy: "paced", Key: key})
			return allowed(res.GetDecision(), err)
		},
		"stack": func(ctx context.Context, key string) bool {
			also := []*throttlekitv1.Part{{Policy: "paced", Key: key}}
			res, err := client.Check(ctx, &throttlekitv1.CheckRequest{Policy: "wide", Also: also})
			return allowed(res.GetDecision(), err)
		},
		"CheckMany": func(ctx context.Context, key string) bool {
			res, err := client.CheckMany(ctx, &throttlekitv1.CheckManyRequest{Policy: "paced", Keys: []string{key}})
			return allowed(append(res.GetDecisions(), nil)[0], err)
		},
		"Envoy": func(ctx context.Context, key string) bool {
			entries, res := []*envoyv1.Entry{{Key: "paced", Value: []byte(key)}}, new(envoyv1.RateLimitResponse)
			req := &envoyv1.RateLimitRequest{Domain: "shop", Descriptors: []*envoyv1.Descriptor{{Entries: entries}}}
			if err := envoy.Invoke(ctx, envoyv1.ShouldRateLimit, req, res); err != nil {
				t.Error(err)
			}
			return res.OverallCode == envoyv1.Code_CODE_OK
		},
	}
}

// Clients that ignore the delay get the policy's spacing and its whole rate. That also holds if their
// timeout is too short for the queue, because a request that cannot wait for its turn is not charged.
func TestNodePacesClients(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var clients sync.WaitGroup
		for name, call := range pacedCalls(t, testcluster.NewCluster(t, pacedPolicies)) {
			for _, timeout := range []time.Duration{100 * time.Millisecond, 10 * time.Second} {
				clients.Go(func() {
					passed := passingTimes(t.Context(), timeout, func(ctx context.Context) bool { return call(ctx, name+timeout.String()) })
					if len(passed) < 10 {
						t.Errorf("%s with a timeout of %v: only %d requests passed in 2 s", name, timeout, len(passed))
					}
					for i := 1; i < len(passed); i++ {
						if gap := passed[i] - passed[i-1]; gap < 199*time.Millisecond {
							t.Errorf("%s with a timeout of %v: two requests passed within %v", name, timeout, gap)
						}
					}
				})
			}
		}
		clients.Wait()
	})
}

// passingTimes starts a call every 50 ms for 2 s, and returns the times at which calls were allowed.
func passingTimes(ctx context.Context, timeout time.Duration, call func(context.Context) bool) []time.Duration {
	begin, times := time.Now(), make([]time.Duration, 40)
	var calls sync.WaitGroup
	for i := range times {
		calls.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, timeout)
			defer cancel()
			times[i] = -1
			if call(ctx) {
				times[i] = time.Since(begin)
			}
		})
		time.Sleep(50 * time.Millisecond)
	}
	calls.Wait()
	slices.Sort(times)
	return slices.DeleteFunc(times, func(at time.Duration) bool { return at < 0 })
}

func TestHeldResponses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := testcluster.NewCluster(t, pacedPolicies)
		client := throttlekitv1.NewRateLimiterClient(cluster.Conn())
		check := func(timeout time.Duration, req *throttlekitv1.CheckRequest) (*throttlekitv1.Decision, time.Duration, codes.Code) {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			begin := time.Now()
			req.Policy = "paced"
			res, err := client.Check(ctx, req)
			return res.GetDecision(), time.Since(begin).Round(10 * time.Millisecond), status.Code(err)
		}
		check(time.Second, &throttlekitv1.CheckRequest{Cost: 4})
		if d, took, _ := check(time.Second, &throttlekitv1.CheckRequest{SelfPaced: true}); d.GetDelayMs() < 790 || took != 0 {
			t.Errorf("a client that paces itself got %v after %v", d, took)
		}
		// The next turn is in 1 s, which is after the deadline of the first attempt.
		once := &throttlekitv1.CheckRequest{IdempotencyKey: "once"}
		if _, _, code := check(600*time.Millisecond, once); code != codes.DeadlineExceeded {
			t.Errorf("the first attempt ended with %v", code)
		}
		if d, took, _ := check(600*time.Millisecond, once); !d.GetAllowed() || took != 400*time.Millisecond {
			t.Errorf("the retry got %v after %v, want the rest of the delay", d, took)
		}
		check(time.Second, &throttlekitv1.CheckRequest{Cost: 8, SelfPaced: true})
		var stop sync.WaitGroup
		defer stop.Wait()
		stop.Go(func() {
			time.Sleep(100 * time.Millisecond)
			cluster.Nodes[0].Stop()
		})
		if d, _, code := check(time.Minute, new(throttlekitv1.CheckRequest)); code != codes.Unavailable {
			t.Errorf("a call that was held during a shutdown got %v, %v", d, code)
		}
	})
}
