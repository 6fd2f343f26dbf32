package service

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/monitor"
)

// GetActivity returns the decisions of all nodes in the current monitoring window. Callers are
// authorized like those of Monitor.
func (a *Admin) GetActivity(ctx context.Context, _ *tkcoordv1.GetActivityRequest) (*tkcoordv1.GetActivityResponse, error) {
	if a.monitor == nil {
		return nil, status.Error(codes.FailedPrecondition, "this node does not show requests, because it runs with --monitor off")
	}
	snapshot, err := a.monitor.collectSnapshot(ctx, func(reports []*tkcoordv1.ReportResponse) (monitor.View, error) {
		v, err := a.nativeView(ctx)
		v.FailingCalls = convertRefusals(a.refusals.mergeWith(reports))
		return v, err
	})
	if err != nil {
		return nil, err
	}
	return &tkcoordv1.GetActivityResponse{Json: snapshot.RawJson}, nil
}

// nativeView is Monitor.view with the strategies that the policies have, instead of those that
// their files of ThrottleKit named.
func (a *Admin) nativeView(ctx context.Context) (monitor.View, error) {
	v, err := a.monitor.view(ctx)
	a.catalog.Refresh()
	for i, p := range v.Policies {
		if e := a.catalog.Lookup(p.Name); e != nil {
			v.Policies[i].Strategy = string(e.Strategy)
		}
	}
	return v, err
}
