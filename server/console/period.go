package console

import (
	"net/http"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
)

// These are the formats of an input of the type datetime-local. A browser omits the seconds if they are 0.
const timeInput, timeInputWithoutSeconds = "2006-01-02T15:04:05.999", "2006-01-02T15:04"

// formatTimeInput formats a Unix time in ms for an input, in UTC. It returns "" for 0.
func formatTimeInput(unixMs int64) string {
	if unixMs == 0 {
		return ""
	}
	return time.UnixMilli(unixMs).UTC().Format(timeInput)
}

// parseTimeInput returns the Unix time in ms of an input in UTC, or 0 if the text is no time.
func parseTimeInput(text string) int64 {
	for _, layout := range []string{timeInput, timeInputWithoutSeconds} {
		if t, err := time.Parse(layout, text); err == nil {
			return t.UnixMilli()
		}
	}
	return 0
}

// parsePeriod adds the parameters "start" and "end" to c.
func (v *visit) parsePeriod(c change) (change, *failure) {
	start, end := v.param("start"), v.param("end")
	c.StartMs, c.EndMs = parseTimeInput(start), parseTimeInput(end)
	isRemoval, isOrdered := start+end == "", 0 < c.StartMs && c.StartMs < c.EndMs
	if !isRemoval && !isOrdered {
		const text = "Enter a start and a later end, each with its date and time. To remove the period, leave both empty."
		return c, &failure{http.StatusUnprocessableEntity, "Invalid period", text}
	}
	return c, nil
}

// A periodEffect has the window that contains the present time by a key's billing period, before and after a change.
type periodEffect struct{ Before, After escrow.Window }

// previewPeriod returns the effect of c on the key with the status s, or the reason why the cluster would refuse c. window names the
// further window that has the effect, or is "" for the policy's own limit.
func (v *visit) previewPeriod(c change, s *tkcoordv1.KeyStatus) (_ *periodEffect, window string, _ *failure) {
	d, f := v.findPolicy(c.Policy)
	if f != nil {
		return nil, "", f
	}
	if c.StartMs > s.NowMs {
		const text = "The period has not begun yet. Go back, and enter the current period, in UTC."
		return nil, "", &failure{http.StatusUnprocessableEntity, "Invalid period", text}
	}
	req := c.recordRequest()
	req.ValidateOnly = true
	if _, f := callLeader(v, v.services.Keys.SetKeys, req); f != nil {
		return nil, "", f
	}
	limit := d.Policy
	for i := range d.Windows {
		if w := &d.Windows[i]; w.Cadence.BillingPeriods && !limit.Cadence.BillingPeriods {
			limit, window = w, w.Name
		}
	}
	if !limit.Cadence.BillingPeriods {
		return nil, "", &failure{http.StatusUnprocessableEntity, "Not possible", "The policy does not have billingPeriods."}
	}
	return &periodEffect{windowAt(limit, s.Record, s.NowMs), windowAt(limit, req.Changes[0].Record, s.NowMs)}, window, nil
}
