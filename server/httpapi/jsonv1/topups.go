package jsonv1

import (
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
)

// KeyAdjusted is the answer to a change of a count.
type KeyAdjusted struct {
	Amount      int64      `json:"amount" doc:"The units that were added, given back or revoked. A repeat has those of the first call."`
	ToBalance   int64      `json:"to_balance,omitempty" doc:"How many units of a refund went to the balance that had paid for them."`
	Repeated    bool       `json:"repeated,omitempty" doc:"True if an earlier call had the same reference, so nothing has changed."`
	Revoked     bool       `json:"revoked,omitempty" doc:"True if the call repeats a top-up that has been revoked."`
	WindowEnded bool       `json:"window_ended,omitempty" doc:"True if the window of the charge or the top-up had ended."`
	Status      *KeyStatus `json:"status,omitempty" doc:"The key just after the change."`
	Warnings    []string   `json:"warnings,omitempty" doc:"Reasons why the change may not have the intended effect."`

	CorrectedPeriodEndMs int64 `json:"corrected_period_end_ms,omitempty" doc:"The end of the ended period that a refund has lowered."`
}

// An AdjustmentResponse is the response of TopUpKey, RevokeTopUp, ResetKey or RefundKey.
type AdjustmentResponse interface {
	GetAmount() int64
	GetStatus() *tkcoordv1.KeyStatus
	GetWarnings() []string
}

// KeyAdjustedOf converts res, which must not be nil.
func KeyAdjustedOf(res AdjustmentResponse) KeyAdjusted {
	out := KeyAdjusted{Amount: res.GetAmount(), Status: OptionalKeyStatus(res.GetStatus()), Warnings: res.GetWarnings()}
	switch res := res.(type) {
	case *tkcoordv1.TopUpKeyResponse:
		out.Repeated, out.Revoked = res.Repeated, res.Revoked
	case *tkcoordv1.RevokeTopUpResponse:
		out.Repeated, out.WindowEnded = res.Repeated, res.WindowEnded
	case *tkcoordv1.RefundKeyResponse:
		out.Repeated, out.WindowEnded, out.CorrectedPeriodEndMs = res.Repeated, res.WindowEnded, res.CorrectedPeriodEndMs
		out.ToBalance = res.ToBalance
	}
	return out
}

// A TopUp describes a top-up whose reference the cluster remembers.
type TopUp struct {
	Key               string `json:"key" doc:"The key, such as a customer's ID."`
	Shortened         bool   `json:"shortened,omitempty" doc:"True if key is the shortened form of a long key."`
	Reference         string `json:"reference" doc:"The caller's name for the top-up."`
	Window            string `json:"window,omitempty" doc:"The further window that was topped up."`
	Amount            int64  `json:"amount" doc:"The units that were added."`
	CreatedAtMs       int64  `json:"created_at_ms" doc:"When the top-up was made."`
	RevokedAtMs       int64  `json:"revoked_at_ms,omitempty" doc:"When the top-up was revoked."`
	WindowEnded       bool   `json:"window_ended,omitempty" doc:"True if the top-up's window has ended, or its count was forgotten."`
	RememberedUntilMs int64  `json:"remembered_until_ms" doc:"When the cluster forgets the reference."`
}

// A TopUpPage is one page of a listing of top-ups.
type TopUpPage struct {
	TopUps        []TopUp `json:"top_ups" doc:"The top-ups of this page, sorted by key and reference."`
	NextPageToken string  `json:"next_page_token,omitempty" doc:"Absent on the last page."`
}

// TopUpOf converts t, which must not be nil.
func TopUpOf(t *tkcoordv1.TopUp) TopUp {
	return TopUp{
		Key: t.Key, Shortened: escrow.IsShortened(t.Key), Reference: t.Reference, Window: t.Window, Amount: t.Amount,
		CreatedAtMs: t.CreatedAtMs, RevokedAtMs: t.RevokedAtMs, WindowEnded: t.WindowEnded, RememberedUntilMs: t.RememberedUntilMs,
	}
}
