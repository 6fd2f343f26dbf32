//go:build slow

package fsm

import (
	"cmp"
	"maps"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
)

// A provider describes the periods of a payment provider. Those of Stripe and Paddle are counted in UTC. Chargebee's terms can follow
// the days of a time zone: they begin at midnight, end at 23:59:59, and keep to the last day of a month.
type provider struct {
	zone        *time.Location
	followsDays bool
}

func (p provider) addMonths(t clock.Millis, n int) clock.Millis {
	d := time.UnixMilli(int64(t)).In(p.zone)
	daysIn := func(month time.Month) int { return time.Date(d.Year(), month+1, 0, 0, 0, 0, 0, time.UTC).Day() }
	month, day := d.Month()+time.Month(n), d.Day()
	if p.followsDays && day == daysIn(d.Month()) {
		day = 31
	}
	return clock.Millis(time.Date(d.Year(), month, min(day, daysIn(month)), d.Hour(), d.Minute(), d.Second(), 0, p.zone).UnixMilli())
}

// startAt returns the start of a period that is agreed at t.
func (p provider) startAt(t clock.Millis) clock.Millis {
	if !p.followsDays {
		return t
	}
	year, month, day := time.UnixMilli(int64(t)).In(p.zone).Date()
	return clock.Millis(time.Date(year, month, day, 0, 0, 0, 0, p.zone).UnixMilli())
}

// A providerEvent is the change that a handler makes for one event.
type providerEvent struct {
	KeyChange
	// isUnforeseen is true for a cancellation or a new billing date. A window may end while such an event is on its way.
	isUnforeseen bool
}

// A subscriberHistory has about a year of one customer.
type subscriberHistory struct {
	provider provider
	events   []providerEvent
	// owed has the instants at which the customer is owed a quota, and changes has those and the cancellations.
	owed, changes []clock.Millis
	end           clock.Millis
}

// subscriberActions lists what a customer can do during a period. An upgrade begins a new period, and a change of plan does not.
var subscriberActions = []string{"renew", "renew", "plan", "move", "upgrade", "yearly", "cancel", "cancel at end"}

// drawSecond draws a whole second in [from, to).
func drawSecond(t *rapid.T, name string, from, to clock.Millis) clock.Millis {
	return from + 1000*clock.Millis(rapid.Int64Range(0, int64(to-from)/1000-1).Draw(t, name))
}

func (p provider) drawHistory(t *rapid.T) (h subscriberHistory) {
	h.provider = p
	utc := provider{zone: time.UTC}
	firstMonth := rapid.SampledFrom([]time.Month{1, 2, 4, 9}).Draw(t, "month")
	firstDay := in2027(firstMonth, rapid.SampledFrom([]int{1, 10, 28, 30, 31}).Draw(t, "day"), 0)
	now := drawSecond(t, "time", firstDay, firstDay+dayMillis)
	var start, end, anchor, endsEarlier clock.Millis
	if p.followsDays {
		endsEarlier = 1000
	}
	emit := func(expiry clock.Millis, isUnforeseen bool) {
		r := KeyRecord{Plan: "pro", PlanExpiresAt: expiry, PeriodStart: start, PeriodEnd: end - endsEarlier}
		c := KeyChange{Key: "k", Fields: FieldPlan | FieldPeriod, Record: r, EventTime: now}
		h.events = append(h.events, providerEvent{c, isUnforeseen})
	}
	var months, sinceAnchor int
	for stop, action := now+400*dayMillis, "subscribe"; now < stop; {
		switch {
		case action == "renew":
			start, sinceAnchor = end, sinceAnchor+months
		case action == "subscribe" && rapid.Bool().Draw(t, "trial"):
			start, months, sinceAnchor = p.startAt(now), 1, 0
			anchor = p.startAt(now + rapid.SampledFrom([]clock.Millis{7, 14, 30}).Draw(t, "days")*dayMillis)
		case action == "yearly":
			start, anchor, months, sinceAnchor = p.startAt(now), p.startAt(now), 12, 12
		default:
			start, anchor, months, sinceAnchor = p.startAt(now), p.startAt(now), 1, 1
		}
		end = p.addMonths(anchor, sinceAnchor)
		emit(0, false)

		// The customer acts more than a day after a quota. A period with the same start as a window would share its quota.
		// The customer also acts at least a minute before the next quota, so that a prompt event arrives in time.
		began, month, nextQuota := now, rapid.IntRange(0, months-1).Draw(t, "month"), end
		if months > 1 {
			nextQuota = min(nextQuota, utc.addMonths(start, month+1))
		}
		now = drawSecond(t, "action", max(now, utc.addMonths(start, month))+26*oneHour, nextQuota-60_000)
		action = rapid.SampledFrom(subscriberActions).Draw(t, "action")
		switch {
		case action == "move" && months == 1 && sinceAnchor > 0:
			end = p.startAt(max(now+3*dayMillis, end+clock.Millis(rapid.IntRange(-10, 10).Draw(t, "days"))*dayMillis))
			anchor, sinceAnchor = end, 0
			emit(0, true)
		case action == "plan":
			emit(0, false)
		case action == "cancel at end":
			emit(end-endsEarlier, true)
		}
		if !slices.Contains([]string{"upgrade", "yearly", "cancel"}, action) {
			now = end
		}
		h.owed = append(h.owed, began)
		for m := 1; m < months && utc.addMonths(start, m) < now; m++ {
			h.owed = append(h.owed, utc.addMonths(start, m))
		}
		switch action {
		case "cancel", "cancel at end":
			h.events = append(h.events, providerEvent{KeyChange{Key: "k", Fields: PlanAndExceptions, EventTime: now}, action == "cancel"})
			h.changes = append(h.changes, now)
			now, action = drawSecond(t, "return", now+dayMillis, now+50*dayMillis), "subscribe"
		case "plan", "move":
			action = "renew"
		}
	}
	h.end = now - 120_000
	h.changes = append(append(h.changes, h.owed...), h.end)
	return h
}

// A delivery is the arrival of the event with the given index.
type delivery struct {
	at    clock.Millis
	event int
}

// A subscriberOutcome is what a customer has got who uses each paid quota at once.
type subscriberOutcome struct {
	// quotas has the instants at which the customer got a quota, and ends has those at which a window ended by the clock.
	quotas, ends []clock.Millis
	record       KeyRecord
}

// deliver sends the events of h to a new state machine. It checks that the ended periods have each quota once, and do not overlap.
func (h *subscriberHistory) deliver(t *testing.T, rt *rapid.T, queue []delivery) (out subscriberOutcome) {
	slices.SortStableFunc(queue, func(a, b delivery) int { return cmp.Compare(a.at, b.at) })
	j := calendarJournal{newJournal(t, DefaultSettings()), "  p: {limit: 0, period: month, %s}"}
	j.now = in2027(1, 1, 0)
	j.put("billingPeriods: true, plans: {pro: {limit: 1}}")
	ended, reloadAt := map[escrow.Window]escrow.Credits{}, rapid.IntRange(0, len(queue)).Draw(rt, "snapshot")
	observe := func() KeyStatus {
		s := j.status("k")
		if s.Previous.Used > 0 {
			ended[s.Previous.Window] = s.Previous.Used
		}
		return s
	}
	for j.now = queue[0].at; j.now < h.end || len(queue) > 0; {
		for observe(); len(queue) > 0 && queue[0].at == j.now; queue = queue[1:] {
			j.must(&SetKeys{Policy: "p", Changes: []KeyChange{h.events[queue[0].event].KeyChange}})
			if len(queue) == reloadAt {
				j.must(Sweep{})
				j.reload()
			}
		}
		if j.now < h.end && j.must(NewCheck("p", 1, "k")).Decisions[0].Allowed {
			out.quotas = append(out.quotas, j.now)
		}
		next := observe().ResetAt
		if len(queue) > 0 && queue[0].at < next {
			next = queue[0].at
		} else {
			out.ends = append(out.ends, next)
		}
		j.now = next
	}
	observe()
	windows := slices.SortedFunc(maps.Keys(ended), func(a, b escrow.Window) int { return cmp.Compare(a.End, b.End) })
	if len(windows) != len(out.quotas) {
		rt.Fatalf("the quotas at %v are reported as %v", out.quotas, ended)
	}
	for i, w := range windows {
		overlaps := i > 0 && w.Start < windows[i-1].End
		if overlaps || !w.Contains(out.quotas[i]) || ended[w] != 1 {
			rt.Fatalf("the quota at %d is reported as %d in %v, among %v", out.quotas[i], ended[w], w, windows)
		}
	}
	out.record = j.m.keys.recordOf(j.m.lookUpPolicy([]byte("p")), []byte("k"), h.end+100*dayMillis)
	return out
}

// checkPromptDelivery checks that the customer gets exactly the quotas that are owed if each event takes five seconds.
func (h *subscriberHistory) checkPromptDelivery(t *testing.T, rt *rapid.T) subscriberOutcome {
	var queue []delivery
	for i, e := range h.events {
		queue = append(queue, delivery{e.EventTime + 5000, i})
	}
	got := h.deliver(t, rt, queue)
	if !slices.EqualFunc(got.quotas, h.owed, func(a, b clock.Millis) bool { return max(a-b, b-a) <= 60_000 }) {
		rt.Fatalf("the customer got quotas at %v, want %v", got.quotas, h.owed)
	}
	return got
}

// checkLateDelivery delivers each event up to three times, and up to three days late.
func (h *subscriberHistory) checkLateDelivery(t *testing.T, rt *rapid.T) subscriberOutcome {
	const maxDelay = 3 * dayMillis
	var queue []delivery
	var gaps []escrow.Window
	for i, e := range h.events {
		first := Forever
		for range rapid.IntRange(1, 3).Draw(rt, "deliveries") {
			at := e.EventTime + 5000 + clock.Millis(rapid.IntRange(0, 71).Draw(rt, "hours late"))*oneHour
			queue, first = append(queue, delivery{at, i}), min(first, at)
		}
		if e.isUnforeseen {
			gaps = append(gaps, escrow.Window{Start: e.EventTime, End: first + 1})
		}
	}
	got := h.deliver(t, rt, queue)
	excused := slices.DeleteFunc(got.ends, func(end clock.Millis) bool {
		return !slices.ContainsFunc(gaps, func(gap escrow.Window) bool { return gap.Contains(end) })
	})
	if len(got.quotas) > len(h.owed)+len(excused) {
		rt.Fatalf("the customer got quotas at %v, want those at %v, and at most those at %v", got.quotas, h.owed, excused)
	}
	for _, at := range h.owed {
		isOvertaken := slices.ContainsFunc(h.changes, escrow.Window{Start: at + 1, End: at + maxDelay}.Contains)
		// A period may start at the midnight before it was agreed, which is up to 25 hours earlier when summer time ends. If a late
		// event has let a window begin since that start, the quota of that window is the quota of the period.
		due := escrow.Window{Start: h.provider.startAt(at) - 60_000, End: at + maxDelay}
		if !isOvertaken && !slices.ContainsFunc(got.quotas, due.Contains) {
			rt.Fatalf("the customer got quotas at %v, and none for %d", got.quotas, at)
		}
	}
	return got
}

// A customer gets one quota for each paid month, through trials, upgrades, moved dates, yearly terms and cancellations.
func TestEachPaidMonthBuysOneQuota(t *testing.T) {
	paris, err := time.LoadLocation("Europe/Paris")
	if err != nil {
		t.Fatal(err)
	}
	for name, p := range map[string]provider{"Stripe and Paddle": {time.UTC, false}, "Chargebee": {paris, true}} {
		t.Run(name, func(t *testing.T) {
			property.Check(t, func(rt *rapid.T) {
				h := p.drawHistory(rt)
				if prompt, late := h.checkPromptDelivery(t, rt), h.checkLateDelivery(t, rt); !late.record.Equal(prompt.record) {
					rt.Fatalf("the record is %+v after late events, and %+v after prompt ones", late.record, prompt.record)
				}
			})
		})
	}
}
