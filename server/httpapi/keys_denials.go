package httpapi

import (
	"context"
	"net/http"
	"net/url"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
	"github.com/tkcoord/tkcoord/server/service"
)

type listDenialsInput struct {
	Key       string `query:"key" example:"ann" doc:"The key, such as a customer's ID."`
	Shortened bool   `query:"shortened" doc:"True if key is the shortened form of a long key, as lists show it."`
}

func (*listDenialsInput) checkQuery(query url.Values) *Violation { return requireKey(query) }

func addKeyDenials(api *router) {
	const path = "/v1/key/denials"
	register(api, operation{
		method: http.MethodGet, path: path, id: "list-denials", tag: "Keys", rpc: tkcoordv1.Keys_ListDenials_FullMethodName,
		summary: "List the recent denials of a key under all policies",
	}, listDenials)
	api.OpenAPI().Paths[path].Get.Parameters[0].Required = true
}

func listDenials(ctx context.Context, in *listDenialsInput) (*response[jsonv1.KeyDenials], error) {
	req := &tkcoordv1.ListDenialsRequest{Key: in.Key, Shortened: in.Shortened}
	res, err := call(ctx, keysOf, (*service.Keys).ListDenials, req)
	if err != nil {
		return nil, err
	}
	return &response[jsonv1.KeyDenials]{jsonv1.KeyDenialsOf(res)}, nil
}
