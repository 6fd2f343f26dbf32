package check

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A Usage says how much of one limit the clients had in use over time, by their own records. It is what the picture of a report shows.
type Usage struct {
	// Name is that of the Policy, followed by that of a further window if the limit is one.
	Policy, Name string
	// Quantity says in a few words what is compared with Limit.
	Quantity string
	Limit    float64
	Spans    []UsageSpan
}

// A UsageSpan is a number of units that count against a limit from From until just before To.
type UsageSpan struct {
	From, To history.Time
	Site     int // an index of Case.Sites
	Units    int64
}

// An admittedUnits is an admission of any kind of client, as far as a Usage needs it.
type admittedUnits struct {
	// The units were admitted between from and to. Under a concurrency limit, they were in flight for that time.
	from, to history.Time
	// window identifies a fixed window.
	window int64
	client string
	units  int64
}

// Usages returns a Usage for each limit that had admissions. It is that of the busiest key, unless all keys share the limit.
func (x *Case) Usages() (all []Usage) {
	if x.blackBox == nil {
		all = x.usagesOfWorkload()
	} else {
		for _, t := range x.blackBox.policies {
			all = append(all, x.usagesOfPolicy(t)...)
		}
	}
	return slices.DeleteFunc(all, func(u Usage) bool { return len(u.Spans) == 0 })
}

// usagesOfPolicy is Usages for one policy of a black-box run.
func (x *Case) usagesOfPolicy(t *testedPolicy) (all []Usage) {
	counted := filter(t.requests, func(r *request) bool {
		return r.isCounted() && (t.Kind == policy.FairShare || r.Key == t.streams[0].Key)
	})
	if t.Kind == policy.Concurrency {
		var held []admittedUnits
		for _, r := range counted {
			held = append(held, admittedUnits{from: r.HeldFrom, to: r.HeldUntil, client: r.client.Client, units: r.stream.Cost})
		}
		u := x.usageInFlight(&t.Policy, held)
		if t.streams[0].Alternates {
			u.Quantity += ", under a demand that is above and below the limit in turns"
		}
		return []Usage{u}
	}
	for _, b := range t.bounds() {
		var admitted []admittedUnits
		for _, r := range counted {
			a := admittedUnits{from: r.Sent, to: r.Received, client: r.client.Client, units: t.unitsUnder(b, r)}
			isPlaced := true
			if b.hasFixedWindows() {
				var end clock.Millis
				end, isPlaced = t.windowOf(b, r)
				a.window = int64(end)
			}
			if isPlaced && a.units > 0 {
				admitted = append(admitted, a)
			}
		}
		all = append(all, x.usageOfBound(&t.Policy, b, admitted))
	}
	if s := t.streams[0]; s.Balance != "" {
		u := Usage{Policy: t.Name, Name: t.Name, Quantity: "paid by the balance " + s.Balance + ", against all its top-ups"}
		u.Limit = float64(sumOfTopUps(x.keyChangesOf(s.Balance, s.Key, history.TopUp), func(*history.Op) bool { return true }))
		for _, r := range filter(counted, func(r *request) bool { return t.drawnBy(r) > 0 }) {
			u.Spans = append(u.Spans, UsageSpan{r.Received, history.Never, x.siteIndex(r.client.Client), t.drawnBy(r)})
		}
		all = append(all, u)
	}
	return all
}

// usagesOfWorkload is Usages for a run that has a log, from which it takes the policies.
func (x *Case) usagesOfWorkload() (all []Usage) {
	admitted := x.admittedByKey()
	busiest, most := make(map[string]history.Budget), make(map[string]int64)
	for _, b := range slices.SortedFunc(maps.Keys(admitted), func(a, b history.Budget) int { return cmp.Compare(a.String(), b.String()) }) {
		var units int64
		for _, a := range admitted[b] {
			units += a.units
		}
		if units > most[b.Policy] {
			busiest[b.Policy], most[b.Policy] = b, units
		}
	}
	for _, name := range sortedKeys(busiest) {
		of, key := x.Replayed.Policies[name], busiest[name]
		if of.Kind == policy.Concurrency {
			all = append(all, x.usageInFlight(&of, admitted[key]))
		} else if bounds := Bounds(&of, key.Key); len(bounds) > 0 {
			for id, w := range x.Replayed.Windows { // An operator may have changed the limit.
				if id.Budget == key && bounds[0].hasFixedWindows() {
					bounds[0].Limit = max(bounds[0].Limit, float64(w.Peak))
				}
			}
			all = append(all, x.usageOfBound(&of, bounds[0], admitted[key]))
		}
	}
	return all
}

// admittedByKey returns the admissions of all clients of a run that has a log. The keys of a fair share and of a concurrency limit
// are "".
func (x *Case) admittedByKey() map[history.Budget][]admittedUnits {
	all := make(map[history.Budget][]admittedUnits)
	clusters := x.clusters
	if len(clusters) == 0 {
		clusters = []*Case{x}
	}
	for _, cluster := range clusters {
		for _, a := range cluster.allAdmissions() {
			if x.Replayed.Policies[a.Policy].Kind == policy.FairShare {
				a.Key = ""
			}
			if a.at != 0 {
				all[a.Budget] = append(all[a.Budget], admittedUnits{a.at, a.at, int64(a.Start), a.client, int64(a.units)})
			}
		}
	}
	addToRate := func(b history.Budget, a admittedUnits) {
		if of := x.Replayed.Policies[b.Policy]; refills(of) && of.Kind == policy.Limit {
			all[b] = append(all[b], a)
		}
	}
	for _, c := range x.History {
		for _, a := range c.Admitted {
			addToRate(a.Budget, admittedUnits{from: a.First, to: max(a.First, a.Recorded), client: c.Client, units: int64(a.Units)})
		}
		for _, h := range c.Held {
			b := history.Budget{Policy: h.Policy}
			all[b] = append(all[b], admittedUnits{from: h.First, to: h.Last, client: c.Client, units: 1})
		}
	}
	for _, o := range x.ops {
		if o.Kind != history.KindPublic || o.Outcome != history.OK || signatureOfCall(o.Public).method != history.CheckMany {
			continue
		}
		for i, d := range o.PublicReply.Decisions {
			if d.Allowed {
				b := history.Budget{Policy: o.Public.Policy, Key: o.Public.Keys[i]}
				addToRate(b, admittedUnits{from: o.At, to: o.Ended, client: o.Client, units: o.Public.Amount})
			}
		}
	}
	return all
}

// usageInFlight returns the Usage of a concurrency limit.
func (x *Case) usageInFlight(p *policy.Policy, held []admittedUnits) Usage {
	u := Usage{Policy: p.Name, Name: p.Name, Quantity: "in flight", Limit: float64(p.Concurrency.MaxLimit)}
	for _, a := range held {
		u.Spans = append(u.Spans, UsageSpan{a.from, a.to, x.siteIndex(a.client), a.units})
	}
	return u
}

// usageOfBound returns the Usage of one limit of a policy.
func (x *Case) usageOfBound(p *policy.Policy, b Bound, admitted []admittedUnits) Usage {
	u := Usage{Policy: p.Name, Name: nameOfLimit(p.Name, b.Window), Quantity: "admitted in the current window", Limit: b.Limit}
	if b.hasFixedWindows() {
		if p.Overdraft {
			u.Quantity += ", which one overdraft may exceed"
		}
		u.Spans = x.spansInWindows(admitted, b.Length())
		return u
	}
	// A unit counts while it certainly lies within the last period.
	length := min(b.Length(), x.Phases.End.Sub(x.Phases.Boot).Round(time.Second)+time.Second)
	u.Quantity, u.Limit = fmt.Sprintf("admitted in the last %v", length), b.UnitsIn(length)
	if b.HasBurst() {
		u.Quantity += ", against the rate plus the burst"
	}
	for _, a := range admitted {
		u.Spans = append(u.Spans, UsageSpan{a.to, a.from.Add(length), x.siteIndex(a.client), a.units})
		if b.Name == strategy.Leaky { // One request may come at the very start of the period.
			u.Limit = b.UnitsIn(length) + float64(a.units)
		}
	}
	return u
}

// spansInWindows lets each admission count until its window ends. The clients' clocks do not tell when that is, so a window is taken
// to last from its first admission until the first of the next window, and at most for length.
func (x *Case) spansInWindows(admitted []admittedUnits, length time.Duration) (spans []UsageSpan) {
	starts := make(map[int64]history.Time)
	for _, a := range admitted {
		starts[a.window] = min(cmp.Or(starts[a.window], history.Never), a.to)
	}
	sortedStarts := append(slices.Sorted(maps.Values(starts)), history.Never)
	for _, a := range admitted {
		start := starts[a.window]
		next, _ := slices.BinarySearch(sortedStarts, start+1)
		end := min(start.Add(length), sortedStarts[next])
		from := a.to
		if from >= end { // The response was late, so the time of the request is closer to that of the decision.
			from = min(max(a.from, start), end-1)
		}
		spans = append(spans, UsageSpan{from, end, x.siteIndex(a.client), a.units})
	}
	return spans
}
