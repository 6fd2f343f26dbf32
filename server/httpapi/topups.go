package httpapi

import (
	"context"
	"net/http"
	"net/url"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
	"github.com/tkcoord/tkcoord/server/service"
)

// A RevokeTopUpRequest names one top-up.
type RevokeTopUpRequest struct {
	PlanSubject
	KeyForm
	Reference string `json:"reference" minLength:"1" example:"payment-1" doc:"The reference of the top-up."`
}

type listTopUpsInput struct {
	Policy    string `query:"policy" required:"true" minLength:"1" example:"api" doc:"The name of the policy."`
	Key       string `query:"key" doc:"List only the top-ups of this key."`
	Shortened bool   `query:"shortened" doc:"True if key is the shortened form of a long key, as lists show it."`
	Reference string `query:"reference" doc:"List only the top-ups with this reference."`
	PageSize  int32  `query:"page_size" minimum:"1" maximum:"10000" default:"1000" doc:"The most top-ups to return."`
	PageToken string `query:"page_token" doc:"The next_page_token of the previous page."`

	hasKey bool
}

// checkQuery tells the empty key from an absent one.
func (in *listTopUpsInput) checkQuery(query url.Values) *Violation {
	in.hasKey = query.Has("key")
	return nil
}

// addTopUps registers the operations on the top-ups that have a reference.
func addTopUps(api *router, tag string) {
	register(api, operation{
		method: http.MethodGet, path: "/v1/keys/topups", id: "list-topups", tag: tag, rpc: tkcoordv1.Keys_ListTopUps_FullMethodName,
		summary: "List the top-ups that the cluster remembers, in pages",
	}, listTopUps)
	register(api, operation{
		method: http.MethodPost, path: "/v1/keys/revoke", id: "revoke-topup", tag: tag, rpc: tkcoordv1.Keys_RevokeTopUp_FullMethodName,
		summary: "Take back the top-up with a reference",
	}, revokeTopUp)
}

func listTopUps(ctx context.Context, in *listTopUpsInput) (*response[jsonv1.TopUpPage], error) {
	req := &tkcoordv1.ListTopUpsRequest{
		Policy: in.Policy, Shortened: in.Shortened, Reference: in.Reference, PageSize: in.PageSize, PageToken: in.PageToken,
	}
	if in.hasKey {
		req.Key = &in.Key
	}
	res, err := call(ctx, keysOf, (*service.Keys).ListTopUps, req)
	if err != nil {
		return nil, err
	}
	page := jsonv1.TopUpPage{TopUps: convertAll(res.TopUps, jsonv1.TopUpOf), NextPageToken: res.NextPageToken}
	return &response[jsonv1.TopUpPage]{page}, nil
}

func revokeTopUp(ctx context.Context, in *change[RevokeTopUpRequest]) (*response[jsonv1.KeyAdjusted], error) {
	return adjusted(call(ctx, keysOf, (*service.Keys).RevokeTopUp, &tkcoordv1.RevokeTopUpRequest{
		Policy: in.body.Policy, Key: in.body.Key, Shortened: in.body.Shortened, Plan: in.body.Plan, Reference: in.body.Reference,
	}))
}
