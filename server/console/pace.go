package console

import (
	"fmt"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
)

// The cluster keeps no history of single keys. The page of a key therefore carries an earlier sample of the key
// in the URL of its updates, and the present pace is the difference to that sample. Until a sample is old
// enough, the pace is the average of the current window.

// A sample is used while its age is within these bounds, in ms.
const minSampleAge, maxSampleAge = 2_000, 10 * 60_000

// A sample is what remained of a key's limit at one time. The zero value is too old to be used.
type sample struct{ atMs, remaining, resetAtMs int64 }

func (s sample) String() string { return fmt.Sprintf("%d.%d.%d", s.atMs, s.remaining, s.resetAtMs) }

func parseSample(text string) (s sample) {
	if _, err := fmt.Sscanf(text, "%d.%d.%d", &s.atMs, &s.remaining, &s.resetAtMs); err != nil {
		return sample{}
	}
	return s
}

// precedes reports whether the difference between the sample and the key's status now is only usage.
func (s sample) precedes(p *policy.Policy, now *tkcoordv1.KeyStatus) bool {
	age := now.NowMs - s.atMs
	isRecent := 0 <= age && age <= maxSampleAge
	// Within one fixed window, usage can only lower what remains.
	isRenewed := s.resetAtMs != now.ResetAtMs || s.remaining < now.Remaining
	wasReset := p.HasFixedWindows() && isRenewed
	return isRecent && !wasReset
}

// nextSample returns the sample for the next update of the page.
func nextSample(p *policy.Policy, now *tkcoordv1.KeyStatus, earlier sample) sample {
	if earlier.precedes(p, now) {
		return earlier
	}
	return sample{now.NowMs, now.Remaining, now.ResetAtMs}
}

// A forecast says when a key's budget runs out.
type forecast struct {
	// Headline is empty if the key has no budget.
	Headline, Detail string
	// RunsOut is true if the budget runs out before it is renewed.
	RunsOut bool
	// Measure is the URL that shows the pace since this forecast.
	Measure string
}

// forecastKey extrapolates the usage of a key under the limit p.
func forecastKey(p *policy.Policy, s *tkcoordv1.KeyStatus, earlier sample) forecast {
	hasBudget := !s.Unlimited && !s.InFlight
	switch {
	case !hasBudget || wire.IsKeyBlocked(s):
		return forecast{}
	case s.Remaining <= 0:
		return forecast{Headline: "Used up", Detail: "Nothing remains at the moment.", RunsOut: true}
	case s.Home.GetUsageAgeMs() > 0:
		return forecast{Headline: "Unknown here", Detail: "The console of the key's home region shows its pace."}
	}
	hasWindows := p.HasFixedWindows() && !p.NeverResets()
	var units, overMs int64
	var basis string
	hasSample := earlier.precedes(p, s) && s.NowMs-earlier.atMs >= minSampleAge
	// A key that was idle since the sample keeps the average pace of its window.
	prefersAverage := hasWindows && earlier.remaining <= s.Remaining
	switch {
	case hasSample && !prefersAverage:
		units, overMs = earlier.remaining-s.Remaining, s.NowMs-earlier.atMs
		basis = "the pace of the last " + formatDuration(overMs)
	case hasWindows:
		w := windowAt(p, s.PlanRecord(), s.NowMs)
		units, overMs = s.Used+s.Drawn+s.Forgiven, max(1000, int64(w.End-w.Start)-(s.ResetAtMs-s.NowMs))
		basis = "the average pace of this window"
	case p.NeverResets():
		return forecast{Headline: "Measuring…", Detail: "This limit has no window, so its pace needs two readings."}
	default:
		return forecast{Headline: "Measuring…", Detail: "This limit refills continuously, so its pace needs two readings."}
	}
	if units <= 0 {
		return forecast{Headline: "Does not run out", Detail: "The budget does not shrink at " + basis + "."}
	}
	perMs := float64(units) / float64(overMs)
	leftMs, detail := float64(s.Remaining)/perMs, fmt.Sprintf("At %s, %s.", basis, formatPace(perMs))
	if hasWindows && leftMs >= float64(s.ResetAtMs-s.NowMs) {
		return forecast{Headline: "Lasts until the reset", Detail: detail}
	}
	left := int64(min(leftMs, 1e13)) // The bound of three centuries prevents an overflow.
	detail += " That is on " + formatTime(s.NowMs+left) + "."
	return forecast{Headline: "Runs out in " + formatDuration(left), Detail: detail, RunsOut: true}
}

// windowAt returns the window that contains nowMs under the limit p, for a key with the record r, which may be nil.
func windowAt(p *policy.Policy, r *tkcoordv1.KeyRecord, nowMs int64) escrow.Window {
	period := escrow.BillingPeriod{Start: clock.Millis(r.GetPeriodStartMs()), End: clock.Millis(r.GetPeriodEndMs())}
	return escrow.WindowOfKey(p.Cadence, escrow.Handover{}, period, clock.Millis(nowMs))
}

// formatPace formats units per ms in the shortest period that has a whole unit.
func formatPace(perMs float64) string {
	switch {
	case perMs*1000 >= 1:
		return formatRate(perMs*1000) + " per second"
	case perMs*60_000 >= 1:
		return formatRate(perMs*60_000) + " per minute"
	case perMs*3_600_000 >= 1:
		return formatRate(perMs*3_600_000) + " per hour"
	}
	return formatRate(perMs*86_400_000) + " per day"
}
