package edge

import (
	"context"
	"crypto/rand"
	"fmt"
	"iter"
	"time"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
)

// An Adjustment is the result of a top-up, a refund or a revocation.
type Adjustment struct {
	// Amount is the number of units that were added, given back or taken back.
	Amount int64
	// ToBalance is how many units of a refund went to the prepaid balance that had paid for them, under a policy with `then`.
	ToBalance int64
	// Repeated is true if an earlier call had the same reference. This call has then changed nothing, and Amount and
	// WindowEnded are those of the earlier call.
	Repeated bool
	// Revoked is true if the call repeats a top-up that has been revoked.
	Revoked bool
	// WindowEnded is true if the window of the refunded charge or of the revoked top-up had ended, so that the current window is
	// unchanged. A refund may still have corrected an ended period, and given units back to a balance.
	WindowEnded bool
	// CorrectedPeriodEnd is the [PreviousPeriod.End] of the ended period whose usage a refund has lowered, or zero.
	CorrectedPeriodEnd time.Time
}

// TopUpOptions are the options of [Keys.TopUpWith].
type TopUpOptions struct {
	// Reference names the top-up, for example by the ID of a payment, in up to 255 bytes. For at least 35 days, or two years under a
	// prepaid balance or `then`, another top-up of the key with this reference has no effect, or fails with
	// [ErrReferenceReused] if its amount or window differs.
	Reference string
	// Window is the name of the further window to top up, or "" for the policy's own limit.
	Window string
}

// RefundOptions are the options of [Keys.Refund]. Exactly one of ChargedAt and Now must be set.
type RefundOptions struct {
	// Reference is like [TopUpOptions.Reference], but may be empty. Refunds and top-ups do not share their references.
	Reference string
	// ChargedAt is the [Decision.ChargedAt] of the charge under this policy. The refund then goes into the windows that contain this
	// time, and corrects a period that has ended since. A time after the current window, or more than a minute ahead, fails with
	// [ErrInvalid]. So does the zero time without Now, because a decision has that time if it has charged nothing.
	ChargedAt time.Time
	// Now selects the current windows, for a refund that belongs to no particular charge.
	Now bool
}

// TopUp gives a key n more units in its current window, once for each reference; see [TopUpOptions.Reference]. n must be at least 1.
// An empty reference fails with [ErrInvalid], and a strategy without fixed windows with [ErrUnsupported].
func (k *Keys) TopUp(ctx context.Context, policy, key string, n int64, reference string) error {
	_, err := k.TopUpWith(ctx, policy, key, n, TopUpOptions{Reference: reference})
	return err
}

// TopUpWith is like [Keys.TopUp], with options.
func (k *Keys) TopUpWith(ctx context.Context, policy, key string, n int64, o TopUpOptions) (Adjustment, error) {
	req := &tkcoordv1.TopUpKeyRequest{
		Policy: policy, Amount: n, Plan: k.plan, IdempotencyKey: rand.Text(), Reference: o.Reference, Window: validName(o.Window),
	}
	req.Key, req.Shortened = k.sentKey(key)
	res, err := callKeys(ctx, k, policy, req, tkcoordv1.KeysClient.TopUpKey)
	k.noteChange(policy, escrow.StoredKey(req.Key, req.Shortened))
	return Adjustment{Amount: res.GetAmount(), Repeated: res.GetRepeated(), Revoked: res.GetRevoked()}, err
}

// RevokeTopUp takes back the key's top-up with the given reference. Units that the key has already spent become a debt of the
// top-up's window. The call is safe to repeat. It fails with [ErrUnknownReference] if the cluster remembers no such top-up.
func (k *Keys) RevokeTopUp(ctx context.Context, policy, key, reference string) (Adjustment, error) {
	req := &tkcoordv1.RevokeTopUpRequest{Policy: policy, Plan: k.plan, IdempotencyKey: rand.Text(), Reference: reference}
	req.Key, req.Shortened = k.sentKey(key)
	res, err := callKeys(ctx, k, policy, req, tkcoordv1.KeysClient.RevokeTopUp)
	k.noteChange(policy, escrow.StoredKey(req.Key, req.Shortened))
	return Adjustment{Amount: res.GetAmount(), Repeated: res.GetRepeated(), WindowEnded: res.GetWindowEnded()}, err
}

// Refund gives n units back to a key, but no more than the key has used in the windows that o selects. n must be at least 1.
func (k *Keys) Refund(ctx context.Context, policy, key string, n int64, o RefundOptions) (Adjustment, error) {
	req := &tkcoordv1.RefundKeyRequest{Policy: policy, Amount: n, Plan: k.plan, IdempotencyKey: rand.Text(), Reference: o.Reference}
	req.ChargedAtMs, req.Now = unixMillis(o.ChargedAt), o.Now
	req.Key, req.Shortened = k.sentKey(key)
	res, err := callKeys(ctx, k, policy, req, tkcoordv1.KeysClient.RefundKey)
	k.noteChange(policy, escrow.StoredKey(req.Key, req.Shortened))
	return Adjustment{
		Amount: res.GetAmount(), ToBalance: res.GetToBalance(), Repeated: res.GetRepeated(), WindowEnded: res.GetWindowEnded(),
		CorrectedPeriodEnd: timeOfMillis(res.GetCorrectedPeriodEndMs()),
	}, err
}

// checkReferenceOf returns an error that matches ErrInvalid if req has a reference that protobuf cannot encode.
func checkReferenceOf(req any) error {
	if r, ok := req.(interface{ GetReference() string }); ok && !utf8.ValidString(r.GetReference()) {
		return fmt.Errorf("reference %q, want valid UTF-8: %w", abbreviate(r.GetReference()), ErrInvalid)
	}
	return nil
}

// A TopUp describes a top-up whose reference the cluster remembers. Its times are on the cluster clock.
type TopUp struct {
	// Key is shortened if it is long; see [Keys.WithStoredNames].
	Key string
	TopUpOptions
	Amount int64
	// RevokedAt is zero unless the top-up was revoked. RememberedUntil is when the cluster forgets the reference.
	CreatedAt, RevokedAt, RememberedUntil time.Time
	// WindowEnded is true if the top-up's window has ended, or a change of the policy has forgotten its count.
	WindowEnded bool
}

// A TopUpQuery selects top-ups by their key and their reference. An empty field selects all.
type TopUpQuery struct{ Key, Reference string }

// TopUps iterates over the remembered top-ups of a policy that q selects, sorted by key and reference, and fetches them in pages.
// An error ends the iteration.
func (k *Keys) TopUps(ctx context.Context, policy string, q TopUpQuery) iter.Seq2[TopUp, error] {
	return iteratePages(topUpFromProto, func(token string) ([]*tkcoordv1.TopUp, string, error) {
		req := &tkcoordv1.ListTopUpsRequest{Policy: policy, Reference: q.Reference, PageToken: token}
		if q.Key != "" {
			key, shortened := k.sentKey(q.Key)
			req.Key, req.Shortened = &key, shortened
		}
		res, err := callKeys(ctx, k, policy, req, tkcoordv1.KeysClient.ListTopUps)
		return res.GetTopUps(), res.GetNextPageToken(), err
	})
}

func topUpFromProto(t *tkcoordv1.TopUp) TopUp {
	return TopUp{
		Key: t.Key, TopUpOptions: TopUpOptions{Reference: t.Reference, Window: t.Window}, Amount: t.Amount, WindowEnded: t.WindowEnded,
		CreatedAt: timeOfMillis(t.CreatedAtMs), RevokedAt: timeOfMillis(t.RevokedAtMs), RememberedUntil: timeOfMillis(t.RememberedUntilMs),
	}
}
