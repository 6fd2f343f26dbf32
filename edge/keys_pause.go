package edge

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
)

// Pause is like [Keys.Pause], but takes the value of the Retry-After header in a partner's response: a number of seconds or an HTTP
// date, which is capped at an hour. An empty or malformed value pauses the key for one second, and 0 or a past date pauses nothing.
func (l *Limiter) Pause(ctx context.Context, key string, retryAfter string) error {
	return l.edge.Keys().sendPause(ctx, key, &tkcoordv1.PauseKeyRequest{Policy: l.policy, RetryAfter: validName(retryAfter)})
}

// Pause makes the cluster deny the key's requests from all callers for a duration of 1 ms to an hour, as if the key were blocked.
// Pauses do not add up, and a pause is never shortened, except by [Keys.Unblock]. Any caller that may charge the policy may pause its
// keys. Pause fails with [ErrInvalid] if the key is unlimited.
func (k *Keys) Pause(ctx context.Context, policy, key string, duration time.Duration) error {
	return k.sendPause(ctx, key, &tkcoordv1.PauseKeyRequest{Policy: policy, DurationMs: new(duration.Milliseconds())})
}

// sendPause completes req with the key and the plan, and sends it.
func (k *Keys) sendPause(ctx context.Context, key string, req *tkcoordv1.PauseKeyRequest) error {
	req.Plan = k.plan
	req.Key, req.Shortened = k.sentKey(key)
	_, err := callKeys(ctx, k, req.Policy, req, tkcoordv1.KeysClient.PauseKey)
	k.noteChange(req.Policy, escrow.StoredKey(req.Key, req.Shortened))
	return err
}
