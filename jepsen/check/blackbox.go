package check

import (
	"cmp"
	"fmt"
	"slices"
	"sort"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
)

// A black-box run is judged from the records of its clients alone. The clients' requests have times on the machine's clock, but limits
// hold on the cluster clock, which loses time in a failover and steps forward later. One client therefore reads the root's clock all
// the time. That clock never runs back, so each request lies between the readings before and after it, whatever the faults were.

// A blackBox holds the records of a black-box run, by policy.
type blackBox struct {
	policies []*testedPolicy // those with streams, in the order of their names
	// readings are the acknowledged exchanges of the one client that makes any, in order.
	readings []*history.Op
	// steps are the readings before which the clock may have stepped forward.
	steps  []*history.Op
	limits []judgedLimit
}

// A testedPolicy is a policy with its traffic.
type testedPolicy struct {
	policy.Policy
	streams  []*Stream
	requests []*request // by the time at which they were sent
}

// A request is a record with what the run knows about it.
type request struct {
	*history.Request
	stream *Stream
	client *history.Client
	// earliest and latest enclose the cluster time at which the request was decided.
	earliest, latest clock.Millis
}

// isCounted reports whether the request was admitted under the limit of its policy.
func (r *request) isCounted() bool { return r.Allowed && !r.Fallback }

// isDenied reports whether the limit of the request's policy has denied it.
func (r *request) isDenied() bool { return r.Outcome == history.OK && !r.Allowed && !r.Fallback }

// place returns the place of a problem with the request.
func (r *request) place() Problem {
	return Problem{At: r.Received, Client: r.client.Client, Budget: history.Budget{Policy: r.stream.Policy, Key: r.Key}.String()}
}

// NewBlackBoxCase is NewCase for a run with m.Plan. It fails if the histories do not belong to that plan.
func NewBlackBoxCase(m Meta, h history.History, f []Fault, lines []LogLine) (*Case, error) {
	file, err := policy.Parse("the policies of the run", []byte(m.Plan.Policies))
	if err != nil {
		return nil, err
	}
	b := &blackBox{}
	x := &Case{Meta: m, History: h, Faults: f, Lines: lines, ops: h.Ops(), Replayed: &ReplayedLog{}, blackBox: b}
	for _, o := range x.ops {
		if o.Kind == history.KindExchange && o.Outcome == history.OK {
			b.readings = append(b.readings, o)
		}
	}
	if len(b.readings) == 0 {
		return nil, fmt.Errorf("none of the %d clients has read the cluster clock", len(h))
	}
	for i, after := range b.readings[1:] {
		// The clock steps by at least a second. A step after an outage can hide in the gap between two readings.
		if after.Reply.Clock-b.readings[i].Reply.Clock >= toMillis(time.Second) {
			b.steps = append(b.steps, after)
		}
	}
	policyOf := make([]*testedPolicy, len(m.Plan.Streams))
	for _, p := range file.Policies {
		tested := &testedPolicy{Policy: p}
		for i := range m.Plan.Streams {
			if s := &m.Plan.Streams[i]; s.Policy == p.Name {
				tested.streams, policyOf[i] = append(tested.streams, s), tested
			}
		}
		if len(tested.streams) > 0 {
			b.policies = append(b.policies, tested)
		}
	}
	for _, c := range h {
		for i := range c.Requests {
			r := &request{Request: &c.Requests[i], client: c}
			if r.Stream < 0 || r.Stream >= len(policyOf) || policyOf[r.Stream] == nil {
				return nil, fmt.Errorf("client %s has a request of the stream %d, which the plan does not have", c.Client, r.Stream)
			}
			r.stream = &m.Plan.Streams[r.Stream]
			b.placeOnClusterClock(r)
			policyOf[r.Stream].requests = append(policyOf[r.Stream].requests, r)
		}
	}
	for _, p := range b.policies {
		slices.SortStableFunc(p.requests, func(a, b *request) int { return cmp.Compare(a.Sent, b.Sent) })
		b.limits = append(b.limits, x.judgeLimits(p)...)
	}
	return x, nil
}

// placeOnClusterClock sets r.earliest and r.latest. The run reads the clock once before its first request and after its last.
func (b *blackBox) placeOnClusterClock(r *request) {
	before := b.readings[max(0, sort.Search(len(b.readings), func(i int) bool { return b.readings[i].Ended > r.Sent })-1)]
	after := b.readings[min(len(b.readings)-1, sort.Search(len(b.readings), func(i int) bool { return b.readings[i].At >= r.Received }))]
	// The home of a key goes on by its own clock while the root's stands still.
	atHome := before.Reply.Clock + toMillis(r.Received.Sub(before.At))
	r.earliest, r.latest = before.Reply.Clock, max(after.Reply.Clock, atHome)+clock.Resolution
	// A wait makes that span long. The time of the charge shortens it, if the readings confirm that time.
	if r.stream.Wait > 0 && r.earliest <= r.ChargedAt && r.ChargedAt <= r.latest {
		r.earliest, r.latest = r.ChargedAt, r.ChargedAt+clock.Resolution
	}
}

func toMillis(d time.Duration) clock.Millis { return clock.Millis(d.Milliseconds()) }

// Sites returns the names of the places from which the clients of the run call: that of the root, and then the regions.
func (x *Case) Sites() []string {
	if len(x.Regions) == 0 {
		return []string{"all clients"}
	}
	names := []string{"root"}
	for _, r := range x.Regions {
		names = append(names, r.Name)
	}
	return names
}

// siteIndex returns the index in Sites of a client or a host.
func (x *Case) siteIndex(name string) int {
	return 1 + slices.IndexFunc(x.Regions, func(r Meta) bool { return strings.HasPrefix(name, r.Name+"-") })
}

// recoveryGrace is how long after the end of a fault a black-box run expects decisions again. It covers an election, a region's search
// for its parent and the backoff of the clients.
const recoveryGrace = 4 * time.Second

// RecoveryTime returns how long after the end of a fault a black-box run expects full service under a policy.
func RecoveryTime(p *policy.Policy) time.Duration {
	if p.Kind != policy.Concurrency {
		return recoveryGrace
	}
	// The share of a crashed edge must expire first.
	return max(recoveryGrace, time.Duration(p.Concurrency.ShareTTL())*time.Millisecond+time.Second)
}

// startGrace is how long after the start of the traffic a black-box run expects full service.
const startGrace = 500 * time.Millisecond

// isUndisturbed reports whether neither the start of the run nor a fault can have affected the request r under the policy t.
func (x *Case) isUndisturbed(t *testedPolicy, r *request) bool {
	return r.Sent >= x.Phases.Warm.Add(startGrace) && !slices.ContainsFunc(x.Faults, func(f Fault) bool {
		return r.Received >= f.From && r.Sent <= f.end(x).Add(RecoveryTime(&t.Policy))
	})
}

// groupBy divides requests by a key. The groups are in the order of their first requests.
func groupBy[K comparable](requests []*request, keyOf func(*request) K) (groups [][]*request) {
	index := make(map[K]int)
	for _, r := range requests {
		key := keyOf(r)
		if _, known := index[key]; !known {
			index[key], groups = len(groups), append(groups, nil)
		}
		groups[index[key]] = append(groups[index[key]], r)
	}
	return groups
}

// filter returns the requests for which keep is true.
func filter(requests []*request, keep func(*request) bool) (kept []*request) {
	for _, r := range requests {
		if keep(r) {
			kept = append(kept, r)
		}
	}
	return kept
}

// sumOfCosts returns the units that requests have asked for.
func sumOfCosts(requests []*request) (units int64) {
	for _, r := range requests {
		units += r.stream.Cost
	}
	return units
}

// percent formats a part of a positive whole.
func percent(part, whole int64) string {
	return fmt.Sprintf("%.0f %%", 100*float64(part)/float64(whole))
}
