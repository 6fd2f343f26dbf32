package httpapi

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
)

// This file has the scenario of TestClientFailures that judges the recipe of docs/developers/partners.md at the partner.

const (
	// The partner's quota is shorter than that of the guide, so that the test sees it run out several times.
	partnerQuota, partnerQuotaPeriod = 25, 10 * time.Second
	partnerRate                      = 5
	partnerPause                     = 2 * time.Second
	// maxTransit is the longest way from a worker to the partner that the recipe's margin has to cover. If a busy machine
	// delays a call for longer, the partner counts it at that time.
	maxTransit = 60 * time.Millisecond
	// pauseLag is for how long after a pause has been committed the calls may arrive that were admitted before.
	pauseLag = 300 * time.Millisecond
)

// A partner records its calls, and answers some of them with 429.
type partner struct {
	mu       sync.Mutex
	calls    []time.Time
	byClient map[string]int
	// refusedAt has the time of each worker's latest 429, and pauses the times in which no call may arrive.
	refusedAt map[string]time.Time
	pauses    [][2]time.Time
}

// ServeHTTP serves GET /CLIENT/WORKER?sent=UNIX_MS.
func (p *partner) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	p.mu.Lock()
	defer p.mu.Unlock()
	sent, _ := strconv.ParseInt(r.FormValue("sent"), 10, 64)
	p.calls = append(p.calls, time.UnixMilli(min(time.Now().UnixMilli(), sent+maxTransit.Milliseconds())))
	client := strings.Split(r.URL.Path, "/")[1]
	p.byClient[client]++
	if p.byClient[client] == 3+len(client) { // Each client gets one, at different times.
		p.refusedAt[r.URL.Path] = time.Now()
		w.Header().Set("Retry-After", fmt.Sprint(partnerPause.Seconds()))
		w.WriteHeader(http.StatusTooManyRequests)
	}
}

// noteReturn records that a worker has finished a job, and has therefore committed its pause if it has had a 429.
func (p *partner) noteReturn(worker string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if at, ok := p.refusedAt[worker]; ok {
		p.pauses = append(p.pauses, [2]time.Time{time.Now().Add(pauseLag), at.Add(partnerPause)})
		delete(p.refusedAt, worker)
	}
}

// hasSeen reports whether the partner has had the given numbers of calls and pauses.
func (p *partner) hasSeen(calls, pauses int) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.calls) >= calls && len(p.pauses) >= pauses
}

// judge reports the calls that a strict provider would have refused.
func (p *partner) judge(t *testing.T) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.calls) == 0 {
		t.Error("the partner has had no call")
		return
	}
	slices.SortFunc(p.calls, time.Time.Compare)
	t.Logf("%d calls in %v: %v", len(p.calls), p.calls[len(p.calls)-1].Sub(p.calls[0]), p.byClient)
	for i, at := range p.calls {
		for limit, period := range map[int]time.Duration{partnerRate: time.Second, partnerQuota: partnerQuotaPeriod} {
			if i >= limit && at.Sub(p.calls[i-limit]) < period {
				t.Errorf("call %d is the last of %d within %v", i, limit+1, at.Sub(p.calls[i-limit]))
			}
		}
		for _, pause := range p.pauses {
			if at.After(pause[0]) && at.Before(pause[1]) {
				t.Errorf("call %d has arrived %v before the end of a pause", i, pause[1].Sub(at))
			}
		}
	}
}

// A job waits for a turn, calls the partner at url, and passes a 429 on as a pause. It gives up after the time patience.
type job func(url string, patience time.Duration)

func testPartner(t *testing.T, c *cluster) {
	apps := c.startApplications(t, c.api, "TKCOORD_TOKEN="+clientToken)
	wantPartnerRespected(t, c, apps, func() { check(t, c.Nodes[c.leader(t)].Kill()) })
}

// wantPartnerRespected has the applications and a Go program call the partner before, during and after a fault.
func wantPartnerRespected(t *testing.T, c *cluster, apps applications, fault func()) {
	recipe := read(t, "examples/partner/policies.yaml")
	recipe = strings.Replace(recipe, "limit: 100, period: 62s", fmt.Sprintf("limit: %d, period: 11s", partnerQuota), 1)
	check(t, c.Run(t.Context(), "policy", "apply", "--yes", "-f", write(t, c.dir, "partner.yaml", recipe)))
	p := &partner{byClient: map[string]int{}, refusedAt: map[string]time.Time{}}
	provider := httptest.NewServer(p)
	defer provider.Close()
	jobs := map[string]job{"go": c.newGoJob(t)}
	for _, a := range apps {
		jobs[a.name] = func(url string, patience time.Duration) {
			a.want(t, fmt.Sprintf("partner?url=%s&wait_ms=%d&key=", url, patience.Milliseconds()), http.StatusOK)
		}
	}
	var isOver atomic.Bool
	var workers sync.WaitGroup
	defer p.judge(t)
	defer workers.Wait()
	defer isOver.Store(true)
	for client := range jobs {
		for i, patience := range []time.Duration{time.Minute, time.Minute, time.Minute, 700 * time.Millisecond} {
			workers.Go(func() {
				for worker := fmt.Sprintf("/%s/%d", client, i); !isOver.Load() && !t.Failed(); time.Sleep(50 * time.Millisecond) {
					jobs[client](provider.URL+worker, patience)
					p.noteReturn(worker)
				}
			})
		}
	}
	await(t, "the workers call the partner", func() bool { return t.Failed() || p.hasSeen(8, 0) })
	fault()
	await(t, "each client has paused the key", func() bool { return t.Failed() || p.hasSeen(2*partnerQuota, len(jobs)) })
}

// newGoJob returns the job of a worker that uses the Go SDK.
func (c *cluster) newGoJob(t *testing.T) job {
	cfg := edge.DefaultConfig()
	cfg.Addresses, cfg.Token, cfg.TLSFiles.CA = c.Addresses(), operatorToken, filepath.Join(c.tlsDir, "ca.pem")
	cfg.Fail, cfg.UnavailableAfter = edge.FailOpen, 30*time.Second
	e, err := edge.Open(t.Context(), cfg)
	check(t, err)
	t.Cleanup(func() { check(t, e.Close()) })
	limiter := e.Limiter("partner")
	return func(url string, patience time.Duration) {
		ctx, cancel := context.WithCancel(t.Context())
		defer time.AfterFunc(patience, cancel).Stop()
		var res *http.Response
		err := limiter.Wait(ctx, "our-account", 1)
		if err == nil {
			res, err = http.Get(fmt.Sprint(url, "?sent=", time.Now().UnixMilli()))
		}
		if err == nil {
			err = res.Body.Close()
		}
		if err == nil && res.StatusCode == http.StatusTooManyRequests {
			err = limiter.Pause(t.Context(), "our-account", res.Header.Get("Retry-After"))
		}
		if err != nil && !errors.Is(err, context.Canceled) {
			t.Error(err)
		}
	}
}
