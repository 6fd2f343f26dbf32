package envoy

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
)

// largestExactLimit is the largest limit that nodes never lease, so that its remaining count is exact.
const largestExactLimit = 128

var differentialRules = fmt.Sprintf(`domain: d
descriptors:
  - { key: tiny, rate_limit: { unit: day, requests_per_unit: 5 } }
  - { key: small, rate_limit: { unit: day, requests_per_unit: 20 } }
  - { key: medium, rate_limit: { unit: day, requests_per_unit: %d } }
  - { key: large, rate_limit: { unit: day, requests_per_unit: 1000 } }
`, largestExactLimit)

// randomDescriptor returns a descriptor of differentialRules. In 4,000 draws, some keys of each limit
// exceed it.
func randomDescriptor(r *rand.Rand) string {
	return pick(r, []string{
		fmt.Sprint("tiny=", r.IntN(150)), fmt.Sprint("small=", r.IntN(40)), fmt.Sprint("medium=", r.IntN(5)), "large=0", "large=0",
	})
}

// Three nodes behind round robin and one envoyproxy/ratelimit get the same requests. They must make the
// same decisions and report the same remaining counts, apart from the differences in docs/envoy.md.
func TestSameDecisions(t *testing.T) {
	if !*long {
		t.Skip("the test builds envoyproxy/ratelimit; run it with -long")
	}
	for _, tt := range []struct {
		name     string
		settings []string
		next     func(*rand.Rand) *rls.RateLimitRequest
	}{
		{"one descriptor", nil, func(r *rand.Rand) *rls.RateLimitRequest { return request("d", randomDescriptor(r)) }},
		{"costs", nil, func(r *rand.Rand) *rls.RateLimitRequest {
			req := request("d", randomDescriptor(r))
			if r.IntN(10) == 0 {
				req.HitsAddend = 2 + r.Uint32N(4) // A cost above the limit would get no reset time from tkcoord.
			}
			return req
		}},
		// By default, ratelimit also charges the other descriptors of a denied request.
		{"two descriptors", []string{"STOP_CACHE_KEY_INCREMENT_WHEN_OVERLIMIT=true"}, func(r *rand.Rand) *rls.RateLimitRequest {
			return request("d", randomDescriptor(r), fmt.Sprint("large=org", r.IntN(2)))
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			at, _ := startRatelimit(t, []string{differentialRules}, tt.settings...)
			ours, theirs := startCluster(t, false, differentialRules).dialAll(), dial(t, at)
			awaitRoomInDay()
			r, denied := rand.New(rand.NewPCG(1, 2)), 0
			const requests = 4000
			for i := range requests {
				req := tt.next(r)
				got, err := ours.ShouldRateLimit(t.Context(), req)
				check(t, err)
				want, err := theirs.ShouldRateLimit(t.Context(), req)
				check(t, err)
				if got, want := formatExactParts(got), formatExactParts(want); got != want {
					t.Fatalf("request %d, %v: tkcoord responded %q, and ratelimit %q", i, req, got, want)
				}
				if want.OverallCode != rls.RateLimitResponse_OK {
					denied++
				}
			}
			t.Logf("both denied %d of %d requests", denied, requests)
			if denied < requests/10 {
				t.Error("too few requests reached a limit")
			}
		})
	}
}

// formatExactParts formats a response without the remaining counts of the keys that nodes may lease.
func formatExactParts(res *rls.RateLimitResponse) string {
	for _, s := range res.Statuses {
		if s.CurrentLimit.GetRequestsPerUnit() > largestExactLimit {
			s.LimitRemaining = 0
		}
	}
	return formatResponse(res, nil)
}

// awaitRoomInDay waits for the next day if the daily windows are about to end.
func awaitRoomInDay() {
	if left := time.Until(time.Now().Truncate(24 * time.Hour).Add(24 * time.Hour)); left < 2*time.Minute {
		<-time.After(left + 2*time.Second)
	}
}
