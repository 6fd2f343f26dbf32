package httpapi

import (
	"context"
	"net/http"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
	"github.com/tkcoord/tkcoord/server/service"
)

// A ReleaseAssumedRequest names the policy whose assumed usage is released.
type ReleaseAssumedRequest struct {
	Policy string `json:"policy" minLength:"1" example:"api" doc:"The name of the policy."`
	DryRun bool   `json:"dry_run,omitempty" doc:"True to find out what would be released, without releasing it."`
}

// addRelease registers the release of assumed usage.
func addRelease(api *router, tag string) {
	register(api, operation{
		method: http.MethodPost, path: "/v1/keys/release-assumed", id: "release-assumed", tag: tag,
		rpc:         tkcoordv1.Keys_ReleaseAssumed_FullMethodName,
		summary:     "Give all keys of a policy back their assumed usage",
		description: "Assumed units that were in fact admitted can then be admitted a second time. The call is safe to repeat.",
	}, releaseAssumed)
}

func releaseAssumed(ctx context.Context, in *request[ReleaseAssumedRequest]) (*response[jsonv1.AssumedReleased], error) {
	req := &tkcoordv1.ReleaseAssumedRequest{Policy: in.body.Policy, ValidateOnly: in.body.DryRun}
	res, err := call(ctx, keysOf, (*service.Keys).ReleaseAssumed, req)
	if err != nil {
		return nil, err
	}
	return &response[jsonv1.AssumedReleased]{jsonv1.AssumedReleasedOf(res)}, nil
}
