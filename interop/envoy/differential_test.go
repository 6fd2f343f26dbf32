package envoy

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	common "github.com/envoyproxy/go-control-plane/envoy/extensions/common/ratelimit/v3"
	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
	types "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// largestExactLimit is the largest limit that nodes never lease, so that its remaining count is exact.
const largestExactLimit = 128

// maxDenialAge is how long a node may repeat a denial, according to docs/reference/policies.md.
const maxDenialAge = time.Second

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
// same decisions and report the same remaining counts, apart from the differences in
// docs/reference/envoy.md.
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
			r, denied, outdated := rand.New(rand.NewPCG(1, 2)), 0, 0
			// lastAgreed holds when both sides last gave a response to a request.
			lastAgreed := map[[2]string]time.Time{}
			const requests = 4000
			for i := range requests {
				req, sent := tt.next(r), time.Now()
				ourResponse, err := ours.ShouldRateLimit(t.Context(), req)
				check(t, err)
				theirResponse, err := theirs.ShouldRateLimit(t.Context(), req)
				check(t, err)
				got, want := formatExactParts(ourResponse), formatExactParts(theirResponse)
				isDenied := theirResponse.OverallCode != rls.RateLimitResponse_OK
				switch exchange := [2]string{req.String(), got}; {
				case got == want:
					lastAgreed[exchange] = time.Now()
				case isDenied && ourResponse.OverallCode == theirResponse.OverallCode && len(req.Descriptors) > 1 &&
					sent.Sub(lastAgreed[exchange]) < maxDenialAge:
					outdated++ // The node has repeated a denial, and another descriptor has been charged since.
				default:
					t.Fatalf("request %d, %v: tkcoord responded %q, and ratelimit %q", i, req, got, want)
				}
				if isDenied {
					denied++
				}
			}
			t.Logf("both denied %d of %d requests; %d repeated denials had an outdated status", denied, requests, outdated)
			if denied < requests/10 {
				t.Error("too few requests reached a limit")
			}
		})
	}
}

// randomRules returns a configuration for the domain d with a random choice of general rules and exceptions.
// The rule for the key version has the limit version.
func randomRules(r *rand.Rand, version int) string {
	// entries returns rules for some values of key. Each has the fields that rest returns.
	entries := func(key string, rest func() string) (all string) {
		for _, value := range []string{"", "ann", "bob", "a*", "an*", "b*"} {
			if value == "" || r.IntN(3) == 0 {
				shared := strings.HasSuffix(value, "*") && r.IntN(2) == 0
				all += fmt.Sprintf("{key: %s, value: %q, share_threshold: %v, %s}, ", key, value, shared, rest())
			}
		}
		return all
	}
	limit := func() string {
		return fmt.Sprintf("rate_limit: {unit: day, requests_per_unit: %d}", 1+r.IntN(4*version))
	}
	nested := func() string { return "descriptors: [" + entries("user", limit) + "]" }
	return fmt.Sprintf("{domain: d, descriptors: [%s%s{key: version, rate_limit: {unit: day, requests_per_unit: %d}}]}",
		entries("user", limit), entries("org", nested), version)
}

// The rules change between the requests, and some requests bring their own limit. Both sides must keep the
// count of each descriptor, whichever rule limits it.
func TestSameCountsAfterReload(t *testing.T) {
	if !*long {
		t.Skip("the test builds envoyproxy/ratelimit; run it with -long")
	}
	r, dir := rand.New(rand.NewPCG(3, 4)), t.TempDir()
	rules := randomRules(r, 1)
	at, _ := startRatelimitIn(t, dir, []string{rules})
	c := startCluster(t, false, rules)
	ours, theirs := c.dialAll(), dial(t, at)
	ask := func(server rls.RateLimitServiceClient, req *rls.RateLimitRequest) *rls.RateLimitResponse {
		res, err := server.ShouldRateLimit(t.Context(), req)
		check(t, err)
		return res
	}
	awaitRoomInDay()
	names, denied := []string{"ann", "anna", "al", "bob", "bea", "cy"}, 0
	const versions, requests = 12, 200
	for version := 1; version <= versions; version++ {
		for _, server := range append([]rls.RateLimitServiceClient{theirs}, ours.servers...) {
			await(t, "the rules are reloaded", func() bool {
				return ask(server, request("d", "version=x")).Statuses[0].CurrentLimit.GetRequestsPerUnit() == uint32(version)
			})
		}
		for range requests {
			req := request("d", pick(r, []string{"", "org=" + pick(r, names) + ","})+"user="+pick(r, names))
			if r.IntN(5) == 0 {
				req.Descriptors[0].Limit = &common.RateLimitDescriptor_RateLimitOverride{
					RequestsPerUnit: 1 + r.Uint32N(4*uint32(version)), Unit: types.RateLimitUnit_DAY,
				}
			}
			// ratelimit counts denied requests too, which shows when a limit is raised. So it gets the cost of a
			// request only if its own response to a cost of 0 says that the request fits.
			req.Descriptors[0].HitsAddend = wrapperspb.UInt64(0)
			want := ask(theirs, req)
			req.Descriptors[0].HitsAddend = nil
			status := want.Statuses[0]
			got := ask(ours, req)
			if status.LimitRemaining > 0 {
				want = ask(theirs, req)
			} else {
				denied++
				want.OverallCode, status.Code = rls.RateLimitResponse_OVER_LIMIT, rls.RateLimitResponse_OVER_LIMIT
			}
			if got, want := formatResponse(got, nil), formatResponse(want, nil); got != want {
				t.Fatalf("version %d, %v: tkcoord responded %q, and ratelimit %q\n%s", version, req, got, want, rules)
			}
		}
		rules = randomRules(r, version+1)
		check(t, os.Rename(write(t, dir, "next.yaml", rules), filepath.Join(dir, "ratelimit/config/0.yaml")))
		run(t, c.dir, tkcoord(t), "policy", "apply", "--yes", "--forget-usage", "*", "--addr", c.nodes[0].GRPC,
			"-f", write(t, c.dir, "next.yaml", rules))
	}
	t.Logf("both denied %d of %d requests", denied, versions*requests)
	if denied < versions*requests/10 || denied > versions*requests*9/10 {
		t.Error("too few requests were near a limit")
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
