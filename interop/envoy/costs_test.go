package envoy

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
)

const tokenRules = `domain: edge
descriptors:
  - { key: user, rate_limit: { unit: day, requests_per_unit: 10000 } }
  - { key: org, rate_limit: { unit: day, requests_per_unit: 50000 } }
`

// reportedCosts are the rate limits with which users of envoyproxy/ratelimit charge tokens.
const reportedCosts = `rate_limits:
- actions: &user [ { request_headers: { header_name: x-user, descriptor_key: user } } ]
  hits_addend: { number: 0 }
- actions: &org [ { request_headers: { header_name: x-org, descriptor_key: org } } ]
  hits_addend: { number: 0 }
- { actions: *user, hits_addend: { format: "%RESP(x-tokens)%" }, apply_on_stream_done: true }
- { actions: *org, hits_addend: { format: "%RESP(x-tokens)%" }, apply_on_stream_done: true }
`

// A tokenBackend uses as many tokens as a request asks for, and counts them.
type tokenBackend struct {
	mu   sync.Mutex
	used map[string]int // by user and by organisation
}

func (b *tokenBackend) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	cost, _ := strconv.Atoi(r.Header.Get("x-cost")) // The test sets it.
	b.mu.Lock()
	defer b.mu.Unlock()
	b.used[r.Header.Get("x-user")] += cost
	b.used[r.Header.Get("x-org")] += cost
	w.Header().Set("x-tokens", strconv.Itoa(cost))
}

// tokensServed puts two Envoys in front of a backend, with reportedCosts and
// the rate limit service of the nodes of c. It plays slow clients, and returns the tokens
// that the backend has used for each user and organisation.
func tokensServed(t *testing.T, c *cluster) map[string]int {
	backend := &tokenBackend{used: map[string]int{}}
	server := httptest.NewServer(backend)
	defer server.Close()

	head, rest, _ := strings.Cut(example(t, "rls.yaml"), "                    rate_limits:")
	_, tail, _ := strings.Cut(rest, "          http_filters:\n")
	costs := strings.ReplaceAll("\n"+reportedCosts, "\n", "\n                    ")
	config := head + costs + "\n          http_filters:\n" + tail
	// The machine may be busy.
	config = regexp.MustCompile(`timeout: [0-9.]+s`).ReplaceAllString(config, "timeout: 10s")
	envoys := []*proxy{c.startEnvoy(config, server), c.startEnvoy(config, server)}

	// A slow client sends its next request when Envoy has reported the cost of the last one.
	var calls [2]float64 // that each Envoy has made to the service
	sent := 0
	send := func(user, org string, cost int) {
		sent++
		p, made := envoys[sent%2], &calls[sent%2]
		switch status := p.status("x-user", user, "x-org", org, "x-cost", strconv.Itoa(cost)); status {
		case http.StatusOK:
			*made += 2
		case http.StatusTooManyRequests:
			*made++ // The response has no cost, so Envoy reports none.
		default:
			t.Fatalf("a request of %s got the status %d", user, status)
		}
		await(t, "Envoy has reported the cost", func() bool {
			return p.stat("cluster.tkcoord.upstream_rq_total") >= *made && p.stat("cluster.tkcoord.upstream_rq_active") == 0
		})
	}
	for _, cost := range []int{1000, 3000, 6000, 25000} {
		for range 15 {
			send(fmt.Sprint("user with cost ", cost), fmt.Sprint("org with cost ", cost), cost)
		}
	}
	for i := range 10 {
		send(fmt.Sprint("member ", i), "shared org", 12000)
	}
	backend.mu.Lock()
	defer backend.mu.Unlock()
	return backend.used
}

// Envoy checks with a cost of 0 before a request, and reports the cost after it. Exactly
// one request crosses a limit, so the backend sees no more than with envoyproxy/ratelimit.
// With -long, the same traffic also goes through ratelimit itself.
func TestCostsAfterTheResponse(t *testing.T) {
	envoyProgram(t)
	nodes := startCluster(t, false, tokenRules)
	var ratelimit string
	if *long {
		ratelimit, _ = startRatelimit(t, []string{tokenRules})
		dial(t, ratelimit)
	}
	awaitRoomInDay()
	want := map[string]int{
		"user with cost 1000": 10000, "user with cost 3000": 12000, "user with cost 6000": 12000, "user with cost 25000": 25000,
		"shared org": 60000,
	}
	ours := tokensServed(t, nodes)
	for name := range want {
		if ours[name] != want[name] {
			t.Errorf("%s: the backend used %d tokens, want %d", name, ours[name], want[name])
		}
	}
	if !*long {
		return
	}
	theirs := tokensServed(t, &cluster{t: t, dir: t.TempDir(), nodes: []node{{envoy: ratelimit}, {envoy: ratelimit}, {envoy: ratelimit}}})
	for name := range want {
		t.Logf("%s: %d tokens with tkcoord, %d with ratelimit", name, ours[name], theirs[name])
		if ours[name] > theirs[name] {
			t.Errorf("%s: the backend used %d tokens, and only %d with ratelimit", name, ours[name], theirs[name])
		}
	}
}
