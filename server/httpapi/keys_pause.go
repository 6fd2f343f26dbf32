package httpapi

import (
	"context"
	"net/http"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
	"github.com/tkcoord/tkcoord/server/service"
)

// A PauseKeyRequest names one key, and says for how long its requests must stop.
type PauseKeyRequest struct {
	PlanSubject
	KeyForm
	DurationMs *int64 `json:"duration_ms,omitempty" minimum:"1" maximum:"3600000" doc:"The length of the pause. It excludes retry_after."`
	RetryAfter string `json:"retry_after,omitempty" doc:"The value of a Retry-After header: seconds or an HTTP date. The cap is an hour."`
}

func addPause(api *router, tag string) {
	register(api, operation{
		method: http.MethodPost, path: "/v1/keys/pause", id: "pause-key", tag: tag, rpc: tkcoordv1.Keys_PauseKey_FullMethodName,
		summary: "Deny all requests of a key for a while, as after a partner's 429",
		description: "Without duration_ms and a well-formed retry_after, the pause lasts one second. " +
			"A retry_after of 0 or in the past pauses nothing. " +
			"Pauses do not add up and are never shortened, so the call is safe to retry.",
	}, pauseKey)
}

func pauseKey(ctx context.Context, in *request[PauseKeyRequest]) (*response[jsonv1.KeyPaused], error) {
	b := &in.body
	res, err := call(ctx, keysOf, (*service.Keys).PauseKey, &tkcoordv1.PauseKeyRequest{
		Policy: b.Policy, Key: b.Key, Shortened: b.Shortened, Plan: b.Plan, DurationMs: b.DurationMs, RetryAfter: b.RetryAfter,
	})
	if err != nil {
		return nil, err
	}
	return &response[jsonv1.KeyPaused]{jsonv1.KeyPausedOf(res)}, nil
}
