package workload

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
)

// A BlackBox makes a workload a black-box workload: its traffic follows from its policies, goes through the SDK, the HTTP API and an
// edge process, and is judged from the clients' records alone.
type BlackBox struct {
	// Waits makes the requests above each limit wait for their turn, and an operator pause their keys again and again.
	Waits bool
}

// ForPolicies returns the black-box workload for a user's policies.
func ForPolicies(name string, policies []policy.Policy) Workload {
	return Workload{Name: name, Policies: policies, BlackBox: &BlackBox{}, Requirements: check.Requirements{Served: 0.8, InFlight: 1}}
}

// AllKinds is the name of the built-in black-box workload that has a limit of each kind.
const AllKinds = "all-kinds"

// BlackBoxWorkloads lists the built-in black-box workloads. They run on any cluster, with regions or without.
func BlackBoxWorkloads() []Workload {
	builtIn := func(name, description, verdict, policies string) Workload {
		w := ForPolicies(name, parsed(policies))
		w.Description = "black box: " + description
		w.Requirements.EveryLimit, w.Requirements.Exercised = true, []string{"served", verdict}
		return w
	}
	waiting := builtIn("waiting", "requests wait for their turns under limits whose keys are paused again and again", "pauses", `
policies:
  spaced: { strategy: gcra, limit: 20, period: 1s, burst: 2 }
  sliding: { strategy: slidingWindowLog, limit: 40, period: 2s }
`)
	waiting.BlackBox.Waits = true
	return []Workload{
		builtIn(AllKinds, "a calendar budget, a window, a rate, a fair share with the weights 5, 2 and 1, and a concurrency limit",
			"weights", `
policies:
  budget: { limit: 1000, period: year, leasing: {} }
  window: { limit: 160, period: 2s, leasing: { batch: 4 } }
  rate: { strategy: gcra, limit: 30, period: 1s }
  tenants: { limit: 80, period: 2s, fairShare: true, patterns: { large: { weight: 5 }, medium: { weight: 2 }, small: { weight: 1 } } }
  pool: { concurrency: { limit: 12, heartbeat: 500ms } }
`),
		waiting,
		builtIn("balance", "a customer uses up an allowance, and then a balance that is topped up every second", "balances", `
policies:
  allowance: { limit: 500, period: year, then: credits }
  credits: { limit: 0, period: never }
`),
	}
}

// pauseLength is the length of each pause of a key, and pauseInterval the time from one pause to the next.
const pauseLength, pauseInterval = 700 * time.Millisecond, 3 * time.Second

// Plan returns the plan of a black-box workload whose traffic lasts at least for the given time.
func (w Workload) Plan(traffic time.Duration) check.Plan {
	plan := newPlan(w.Policies, traffic, len(w.Regions) > 0)
	for i := range plan.Streams {
		if s := &plan.Streams[i]; w.BlackBox.Waits && s.IsAbove {
			s.Wait, s.Pause = time.Second, pauseLength
		}
	}
	return plan
}

// CalmTime returns for how long the traffic of a black-box workload must go on after the faults.
func (w Workload) CalmTime() time.Duration { return calmTimeFor(w.Policies) }

// blackBoxRoles returns the roles of the clients at each site of a black-box run with so many SDK edges.
func blackBoxRoles(edges int) []string {
	return append(slices.Repeat([]string{history.RoleSDK}, edges), history.RoleHTTP, history.RoleEdgeProcess)
}

// A BlackBoxLoad configures one client of a black-box run.
type BlackBoxLoad struct {
	Streams []check.Stream `json:"streams"`
	// Role is history.RoleSDK, history.RoleHTTP or history.RoleEdgeProcess.
	Role string `json:"role"`
	// The client sends every request of a stream whose number is Index modulo Clients.
	Index   int `json:"index"`
	Clients int `json:"clients"`
	// URLs are those of the HTTP API, and Token is sent with each request unless it is empty. The SDK uses neither.
	URLs  []string `json:"urls,omitempty"`
	Token string   `json:"token,omitempty"`
}

// A requester makes requests in one of the ways that applications have.
type requester interface {
	// call makes one request of a stream for r.Key, and sets r.Received and what follows it in r. Under a concurrency limit, it returns
	// only after the hold.
	call(ctx context.Context, s *check.Stream, r *history.Request)
}

// These constants bound what a client does when the cluster or the machine is slow.
const (
	// decisionTimeout is for how long a request waits for its decision, in addition to the wait for its turn.
	decisionTimeout = 2 * time.Second
	// maxLateness is how long after its time a request is still sent. A client that was paused does not catch up.
	maxLateness = 100 * time.Millisecond
	// maxOutstanding is the number of requests of one stream that one client has under way.
	maxOutstanding = 100
)

// runBlackBox sends the client's part of all streams until ctx ends, and then waits for the requests that are under way.
func runBlackBox(ctx context.Context, r *program) error {
	var through requester
	var work sync.WaitGroup
	if r.BlackBox.Role == history.RoleSDK {
		sdk, err := r.openSDKRequester(ctx)
		if err != nil {
			return err
		}
		defer sdk.close(r.log)
		through = sdk
	} else {
		api, err := r.newHTTPRequester()
		if err != nil {
			return err
		}
		if r.BlackBox.Role == history.RoleHTTP && r.Region == "" {
			r.startKeyChanges(ctx, api, &work)
		}
		through = api
	}
	r.started()
	for i := range r.BlackBox.Streams {
		work.Go(func() { r.sendStream(ctx, through, i) })
	}
	work.Wait()
	return nil
}

// sendStream sends the client's part of one stream. Request number k is due at k·Gap on the machine's clock, so the requests of all
// clients together are evenly spaced.
func (r *program) sendStream(ctx context.Context, through requester, index int) {
	load, s := r.BlackBox, &r.BlackBox.Streams[index]
	var requests sync.WaitGroup
	defer requests.Wait()
	outstanding, clients := make(chan struct{}, maxOutstanding), int64(load.Clients)
	offset := s.Gap * time.Duration(index) / time.Duration(len(load.Streams))
	for k := int64(history.Now())/int64(s.Gap)/clients*clients + int64(load.Index); ; k += clients {
		due := history.Time(k * int64(s.Gap)).Add(offset)
		wait(ctx, due.Sub(history.Now()))
		if ctx.Err() != nil {
			return
		}
		if history.Now().Sub(due) > maxLateness || !isActive(s, due) {
			continue
		}
		request := history.Request{Stream: index, Key: s.Key, Sent: history.Now()}
		if s.RequestsPerKey > 0 {
			request.Key = fmt.Sprintf("%s-%d", s.Key, k/s.RequestsPerKey)
		}
		select {
		case outstanding <- struct{}{}:
			requests.Go(func() {
				through.call(context.WithoutCancel(ctx), s, &request)
				r.record.Request(request)
				<-outstanding
			})
		default:
			request.Received, request.Outcome, request.Reason = request.Sent, history.Fail, "too many requests were under way"
			r.record.Request(request)
		}
	}
}

// Of each phaseCycle, the stream above a shared limit has the first phaseAbove. The stream below it begins when those requests have ended.
const phaseCycle, phaseAbove = 6 * time.Second, 4 * time.Second

// isActive reports whether a stream sends requests at the given time.
func isActive(s *check.Stream, at history.Time) bool {
	inCycle := time.Duration(at) % phaseCycle
	switch {
	case !s.Alternates:
		return true
	case s.IsAbove:
		return inCycle < phaseAbove
	}
	return inCycle >= phaseAbove+s.Hold
}
