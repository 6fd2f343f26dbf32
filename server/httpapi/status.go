package httpapi

import (
	"context"
	"net/http"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
	"github.com/tkcoord/tkcoord/server/service"
)

func addStatus(api *router) {
	register(api, operation{
		method: http.MethodGet, path: "/v1/status", id: "get-status", tag: "Cluster", rpc: tkcoordv1.Admin_Status_FullMethodName,
		summary: "Describe this node and its view of the cluster",
	}, getStatus)
}

func getStatus(ctx context.Context, _ *struct{}) (*response[jsonv1.Status], error) {
	s, err := call(ctx, adminOf, (*service.Admin).Status, &tkcoordv1.StatusRequest{})
	if err != nil {
		return nil, err
	}
	return &response[jsonv1.Status]{jsonv1.StatusOf(s)}, nil
}
