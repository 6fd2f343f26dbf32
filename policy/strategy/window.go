package strategy

import (
	"math"

	"github.com/tkcoord/tkcoord/escrow"
)

// window counts usage in consecutive windows, which are aligned to the Unix epoch or follow a
// cadence. By design, up to twice the limit may be admitted around a window boundary.
//
// If the clock goes backwards, the latest window stays open, so ResetAt may be more than one window
// ahead. (ThrottleKit's reference implementation would reopen the earlier window with a count of
// zero, and admit the limit again.)
type window struct {
	limit   float64
	period  float64        // 0 for calendar windows
	cadence escrow.Cadence // may be zero
}

func newWindow(p Params) *window {
	w := &window{limit: p.Limit, period: p.Period, cadence: p.Cadence}
	if w.cadence.Kind == escrow.Fixed {
		w.period = float64(w.cadence.Period)
	}
	return w
}

func (w *window) Name() Name      { return FixedWindow }
func (w *window) Limit() float64  { return w.limit }
func (w *window) Window() float64 { return w.period }

// bounds returns the start and the end of the window that contains t.
func (w *window) bounds(t float64) (start, end float64) {
	if w.cadence.Kind == 0 {
		start = float64(math.Floor(t/w.period) * w.period)
		return start, start + w.period
	}
	at := w.cadence.At(escrow.Millis(t))
	return float64(at.Start), float64(at.End)
}

// read returns the bounds of the current window and the number of units admitted in it.
func (w *window) read(s *State, now int64) (start, end, count float64) {
	start, end = w.bounds(float64(now))
	if !s.isLive(kindWindow, now) || s.a < start {
		return start, end, 0
	}
	if s.a > start { // the clock went backwards
		start = s.a
		end = start + w.period
		if w.cadence.Kind != 0 {
			_, end = w.bounds(start)
		}
	}
	return start, end, s.b
}

func (w *window) Check(s *State, now int64, cost float64) Decision {
	d := Decision{Limit: toInt64(w.limit)}
	if !validCost(cost) {
		return d
	}
	now = clampInstant(now)
	start, end, count := w.read(s, now)
	d = w.evaluate(s, now, end, count, cost)
	if d.Allowed {
		d.Remaining = wholeUnits(w.limit - (count + cost))
		*s = State{kind: kindWindow, a: start, b: count + cost, expiresAt: max(now+1, ceil(end))}
	}
	return d
}

func (w *window) Test(s *State, now int64, cost float64) Decision {
	c := *s // a shallow copy is enough, because this kind has no history
	return w.Check(&c, now, cost)
}

func (w *window) Peek(s *State, now int64) Decision {
	now = clampInstant(now)
	_, end, count := w.read(s, now)
	return w.evaluate(s, now, end, count, 1)
}

// evaluate decides whether cost would be admitted. Remaining in the result does not deduct cost.
func (w *window) evaluate(s *State, now int64, end, count, cost float64) Decision {
	d := Decision{
		Allowed: count+cost <= w.limit, Limit: toInt64(w.limit),
		Remaining: wholeUnits(w.limit - count), ResetAt: ceil(end),
	}
	if !d.Allowed {
		d.RetryAfter = ceil(end - float64(now))
		d.explainDenial(cost > w.limit, s, now)
	}
	return d
}

func (w *window) Forecast(s *State, now int64, cost float64) Forecast {
	_, end, count := w.read(s, clampInstant(now))
	f := Forecast{NextReplenishAt: ceil(end), FullAt: ceil(end)}
	if validCost(cost) {
		f.SpendableNow = wholeUnits(max(0, w.limit-count) / cost)
	}
	return f
}
