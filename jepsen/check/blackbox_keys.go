package check

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// This file judges what an operator does to the keys of a black-box run: top-ups and pauses.

// keyChangesOf returns the operations with the given action on a key.
func (x *Case) keyChangesOf(policy, key string, action history.KeyAction) []*history.Op {
	return slices.DeleteFunc(slices.Clone(x.ops), func(o *history.Op) bool {
		return o.Kind != history.KindKey || o.Key.Action != action || o.Key.Policy != policy || o.Key.Key != key
	})
}

// drawnBy returns how much of its cost a request takes from a prepaid balance if it is admitted.
func (t *testedPolicy) drawnBy(r *request) int64 {
	if t.IsBalance() {
		return r.stream.Cost
	}
	return r.FromBalance
}

// balances checks G7.
func balances(x *Case, p *problems) {
	for _, t := range x.blackBox.policies {
		s := t.streams[0]
		if s.Balance == "" {
			continue
		}
		topUps := x.keyChangesOf(s.Balance, s.Key, history.TopUp)
		requests := filter(t.requests, func(r *request) bool { return r.stream == s && !r.Fallback })
		drawn := x.checkNotOverdrawn(t, filter(requests, (*request).isCounted), p)
		if drawn > 0 {
			p.noteEvidence(len(topUps))
		}
		text := fmt.Sprintf("the balance paid %d units of %d top-ups with %d each", drawn, len(topUps), s.TopUp)
		// A client that has crashed leaves no record of its last requests, which may have been charged.
		if slices.ContainsFunc(x.History, func(c *history.Client) bool { return len(c.Requests) > 0 && !c.Complete }) {
			p.stat(t.Name, "%s; only an overdraft was looked for, because a client has crashed", text)
			continue
		}
		p.stat(t.Name, "%s", text)
		t.checkAllowanceComesFirst(requests, p)
		x.checkNoTopUpIsLost(t, requests, topUps, drawn, p)
	}
}

// checkNotOverdrawn checks that the balance never paid for more of the admitted requests than its top-ups until then covered. It
// returns the units that the balance has paid.
func (x *Case) checkNotOverdrawn(t *testedPolicy, admitted []*request, p *problems) (drawn int64) {
	s := t.streams[0]
	topUps, isOverdrawn := x.keyChangesOf(s.Balance, s.Key, history.TopUp), false
	for _, r := range slices.SortedFunc(slices.Values(admitted), func(a, b *request) int { return cmp.Compare(a.Received, b.Received) }) {
		drawn += t.drawnBy(r)
		paid := sumOfTopUps(topUps, func(o *history.Op) bool { return o.At <= r.Received })
		if !isOverdrawn && drawn > paid+t.overdraft(s.Cost) {
			isOverdrawn = true
			p.add(r.place(), "%s: the balance has paid %d units, and was topped up with at most %d", t.Name, drawn, paid)
		}
	}
	return drawn
}

// sumOfTopUps returns the units of the top-ups for which counts is true.
func sumOfTopUps(topUps []*history.Op, counts func(*history.Op) bool) (units int64) {
	for _, o := range topUps {
		if counts(o) {
			units += o.Key.Amount
		}
	}
	return units
}

// unknownUnits returns the units of the requests that may have been charged although their clients got no decision.
func unknownUnits(requests []*request) int64 {
	return sumOfCosts(filter(requests, func(r *request) bool { return r.Outcome == history.Info }))
}

// checkAllowanceComesFirst checks that the balance has paid only in windows whose allowance was used up.
func (t *testedPolicy) checkAllowanceComesFirst(requests []*request, p *problems) {
	own := t.bounds()[0]
	byWindow := groupBy(filter(requests, (*request).isCounted), func(r *request) clock.Millis {
		end, _ := t.windowOf(own, r) // A policy with a balance is never leased, so its admissions have exact times.
		return end
	})
	for _, window := range byWindow {
		var used int64
		for _, r := range window {
			used += t.unitsUnder(own, r)
		}
		first := slices.IndexFunc(window, func(r *request) bool { return t.drawnBy(r) > 0 })
		if first >= 0 && used+unknownUnits(requests) < int64(own.Limit) {
			p.add(window[first].place(), "%s: the balance has paid although only %d of the allowance's %.0f units were used",
				t.Name, used, own.Limit)
		}
	}
}

// denialCacheTime is for how long a node or an edge may repeat a denial.
const denialCacheTime = time.Second

// checkNoTopUpIsLost checks that the last denial outside the faults came only after all earlier top-ups were spent.
func (x *Case) checkNoTopUpIsLost(t *testedPolicy, requests []*request, topUps []*history.Op, drawn int64, p *problems) {
	denials := filter(requests, func(r *request) bool { return r.isDenied() && r.Window == "" && x.isUndisturbed(t, r) })
	if len(denials) == 0 || t.BlockFor > 0 {
		return
	}
	last := denials[len(denials)-1]
	paid := sumOfTopUps(topUps, func(o *history.Op) bool { return o.Outcome == history.OK && o.Ended < last.Sent.Add(-denialCacheTime) })
	if drawn+unknownUnits(requests)+last.stream.Cost <= paid {
		p.add(last.place(), "%s: a request was denied after top-ups of %d units, of which only %d were spent", t.Name, paid, drawn)
	}
}

// A pause is a span of the cluster clock in which a key was paused.
type pause struct{ from, to clock.Millis }

// pausesOf returns the acknowledged pauses of the policy's key. All of them have the same length, so one that ends at a time has
// begun that long before.
func (x *Case) pausesOf(t *testedPolicy) (all []pause) {
	for _, o := range x.keyChangesOf(t.Name, t.streams[0].Key, history.Pause) {
		if o.Outcome == history.OK {
			all = append(all, pause{o.PausedUntil - clock.Millis(o.Key.Amount), o.PausedUntil})
		}
	}
	return all
}

// pauses checks that no request has had its turn during a pause. Only waiting requests are paused, and those never spend leases.
func pauses(x *Case, p *problems) {
	for _, t := range x.blackBox.policies {
		if t.streams[0].Pause == 0 {
			continue
		}
		all := x.pausesOf(t)
		admitted := filter(t.requests, func(r *request) bool { return r.stream == t.streams[0] && r.isCounted() })
		for _, paused := range all {
			// A request that was charged just before a pause may have its turn within the pause.
			from := paused.from + toMillis(earlyCharge)
			during := filter(admitted, func(r *request) bool { return r.earliest > from && r.latest < paused.to })
			if len(during) > 0 {
				p.add(during[0].place(), "%s: %d requests were admitted during the pause from %d to %d",
					t.Name, len(during), paused.from, paused.to)
			}
		}
		waited := filter(admitted, func(r *request) bool { return r.Received.Sub(r.Sent) > r.stream.Wait/4 })
		p.noteEvidence(min(len(all), len(waited)))
		p.stat(t.Name, "%d pauses; %d of %d admitted requests had waited", len(all), len(waited), len(admitted))
	}
}
