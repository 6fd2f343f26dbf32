package wire

import (
	"errors"
	"fmt"

	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
)

// MaxForwardedCalls bounds the calls in one request of Region.Forward.
const MaxForwardedCalls = 256

// RegionExchangeRequest builds the request with which a region sends the exchange x to its parent.
// parent is the ID of the parent's cluster, or "" to accept any cluster.
func RegionExchangeRequest(x *fsm.RegionExchange, parent string) *tkcoordv1.RegionExchangeRequest {
	w := &tkcoordv1.ExchangeRequest{Incarnation: x.Incarnation, Session: uint64(x.Session), Seq: x.Seq, Generation: x.Generation}
	for _, a := range x.Leases {
		w.LeaseRequests = append(w.LeaseRequests, &tkcoordv1.LeaseRequest{
			Policy: a.Policy, Key: a.Key, WindowStartMs: int64(a.Window), Used: int64(a.Used), Returned: int64(a.Returned),
			Need: int64(a.Need), Want: int64(a.Want), ExpectedDemand: int64(a.Expect), TypicalCost: int64(a.TypicalCost),
			Unrecoverable: int64(a.Unrecoverable), Assumed: int64(a.Assumed),
		})
	}
	for _, u := range x.ConcurrencyReports {
		w.ConcurrencyReports = append(w.ConcurrencyReports, &tkcoordv1.ConcurrencyReport{
			Policy: u.Policy, Key: u.Key, Applied: uint64(u.Applied), InUse: u.InUse, Want: u.Want, Waiting: u.Waiting,
			Leave: u.Leave, UsesPermits: u.UsesSlots, Estimate: u.Estimate, Spare: u.Spare, Samples: samplesToProto(u.Samples),
		})
	}
	req := &tkcoordv1.RegionExchangeRequest{
		Identity: &tkcoordv1.RegionIdentity{Region: x.EdgeID, ClusterId: x.ClusterID, Generation: x.OwnGeneration, ParentId: parent},
		Exchange: w, RoundTripMs: int64(x.RoundTrip), Draining: x.Draining, AcceptedBy: x.AcceptedBy, Delegations: x.Homes.Encode(),
		FallbackStartMs: int64(x.FallbackUse.Start), FallbackEndMs: int64(x.FallbackUse.End),
	}
	req.LocalPolicies = LocalReportToProto(x.Local)
	return req
}

// RegionExchangeCommand converts a region's request to its parent c. It is the reverse of
// RegionExchangeRequest. It sets the cluster ID in req.Exchange to the parent that the region names.
func RegionExchangeCommand(req *tkcoordv1.RegionExchangeRequest, c Cluster) (*fsm.RegionExchange, error) {
	if req.Exchange == nil {
		return nil, &fsm.FieldError{Field: "exchange", Value: "none", Want: "one"}
	}
	req.Exchange.ClusterId = req.Identity.GetParentId()
	x, err := ExchangeCommand(req.Exchange, c)
	if err != nil {
		return nil, err
	}
	cmd := &fsm.RegionExchange{
		Exchange:      *x,
		ClusterID:     req.Identity.GetClusterId(),
		OwnGeneration: req.Identity.GetGeneration(),
		RoundTrip:     clock.Millis(req.RoundTripMs),
		AcceptedBy:    req.AcceptedBy,
		Draining:      req.Draining,
		FallbackUse:   escrow.Window{Start: clock.Millis(req.FallbackStartMs), End: clock.Millis(req.FallbackEndMs)},
	}
	cmd.Homes, err = fsm.DecodeHomeRequest(req.Delegations)
	if err != nil {
		return nil, err
	}
	cmd.EdgeID, cmd.Local = req.Identity.GetRegion(), localReportFromProto(req.LocalPolicies)
	return cmd, nil
}

// LocalReportToProto converts a report to its protobuf message. It returns nil if r is nil.
func LocalReportToProto(r *fsm.LocalReport) *tkcoordv1.LocalPolicies {
	if r == nil {
		return nil
	}
	w := &tkcoordv1.LocalPolicies{Omitted: r.Omitted}
	for _, p := range r.Policies {
		w.Policies = append(w.Policies, &tkcoordv1.LocalPolicy{Region: p.Region, Name: p.Name})
	}
	return w
}

// localReportFromProto is the reverse of LocalReportToProto. It does not validate the report.
func localReportFromProto(w *tkcoordv1.LocalPolicies) *fsm.LocalReport {
	if w == nil {
		return nil
	}
	r := &fsm.LocalReport{Omitted: w.Omitted}
	for _, p := range w.Policies {
		r.Policies = append(r.Policies, fsm.LocalPolicy{Region: p.GetRegion(), Name: p.GetName()})
	}
	return r
}

// RegionExchangeResponse returns the response to a region whose command was applied.
func RegionExchangeResponse(req *tkcoordv1.RegionExchangeRequest, a Applied, c Cluster) *tkcoordv1.RegionExchangeResponse {
	n, root := a.ParentStatus, &a.ParentStatus.Root
	res := &tkcoordv1.RegionExchangeResponse{
		Exchange: ExchangeResponse(req.Exchange, a, c), Removed: n.Removed, ParentUnreachable: n.Unreachable, Overtaken: n.Overtaken,
		Draining: n.Draining, UnreportedDivisor: n.UnreportedDivisor, Delegations: n.Homes.Encode(),
		Root: &tkcoordv1.RootClock{
			ClusterId:     root.ID,
			RootStampMs:   int64(root.RootStamp),
			LatestMs:      int64(root.Latest),
			SteppedAtMs:   int64(root.SteppedAt),
			PolicyVersion: root.PolicyVersion,
		},
	}
	res.Exchange.PolicyVersion, res.Exchange.DriftPpm, res.Exchange.SlewPpm = n.PolicyVersion, uint32(root.Rates.Drift),
		uint32(root.Rates.Slew)
	return res
}

// RegionExchangeResult is the reverse of RegionExchangeResponse. It returns the holder to which the
// response is addressed, and the parts of the parent's result that a region needs. It does not
// validate them, but sets Result.Err if the delegations cannot be decoded.
func RegionExchangeResult(res *tkcoordv1.RegionExchangeResponse) (escrow.Holder, *fsm.Result) {
	x, root := res.GetExchange(), res.GetRoot()
	r := &fsm.Result{ResultDetails: fsm.ResultDetails{ParentStatus: &fsm.ParentStatus{PolicyVersion: x.GetPolicyVersion(),
		Removed: res.GetRemoved(), Unreachable: res.GetParentUnreachable(), Overtaken: res.GetOvertaken(), Draining: res.GetDraining(),
		UnreportedDivisor: res.GetUnreportedDivisor(),
		Root: region.RootClock{
			ID: root.GetClusterId(), RootStamp: clock.Millis(root.GetRootStampMs()), Latest: clock.Millis(root.GetLatestMs()),
			SteppedAt:     clock.Millis(root.GetSteppedAtMs()),
			PolicyVersion: root.GetPolicyVersion(), Rates: clock.Rates{Drift: clock.PPM(x.GetDriftPpm()), Slew: clock.PPM(x.GetSlewPpm())},
		}}}}
	r.ParentStatus.Homes, r.Err = fsm.DecodeHomeReply(res.GetDelegations())
	for _, a := range x.GetLeaseResponses() {
		r.Leases = append(r.Leases, fsm.LeaseResponse{
			Err: problemFromProto(a.Problem), Window: escrow.Window{
				Start: clock.Millis(a.WindowStartMs),
				End:   clock.Millis(a.WindowEndMs),
			},
			Granted: escrow.Credits(a.Granted), TTL: clock.Millis(a.TtlMs), Limit: escrow.Credits(a.Limit),
			Left:            escrow.Credits(a.Available),
			Remaining:       escrow.Credits(a.Remaining),
			RetryAfter:      clock.Millis(a.RetryAfterMs),
			Outlook:         escrow.Outlook{Demand: escrow.Credits(a.Demand), Holders: a.Holders},
			TenantFairShare: escrow.Credits(a.TenantFairShare), Headroom: escrow.Credits(a.TenantAvailable),
			RootClock: clock.Millis(a.ClockMs),
			Length:    clock.Millis(a.WindowMs), ReportWithin: clock.Millis(a.ReportWithinMs), ResetAfter: clock.Millis(a.ResetAfterMs),
		})
	}
	for _, s := range x.GetShares() {
		r.Shares = append(r.Shares, fsm.ShareResponse{Err: problemFromProto(s.Problem), Share: share.Share{
			Holder: escrow.HolderID(s.Session), Generation: share.Generation(s.Generation), Share: s.Share, Recalls: s.Recalls,
			TTL: clock.Millis(s.TtlMs), Limit: s.Limit, Holders: s.Holders, Others: s.OthersInUse, Blocked: s.Blocked,
		}})
	}
	return escrow.Holder{
		Owner:       x.GetClusterId(),
		Generation:  x.GetGeneration(),
		Incarnation: x.GetIncarnation(),
		Session:     escrow.HolderID(x.GetSession()),
		Seq:         x.GetSeq(),
	}, r
}

// problemFromProto is the reverse of problemToProto for the errors in problemTable. Any other
// problem keeps only its message.
func problemFromProto(p *tkcoordv1.Problem) error {
	if p == nil {
		return nil
	}
	for _, known := range problemTable {
		if known.reason == p.Reason {
			return WithMessage(known.err, p.Message)
		}
	}
	return errors.New(p.Message)
}

// RegionExchangeError converts a status error of Region.Exchange that is about the region's
// session, membership or generation to the corresponding error of the state machine. It returns any
// other error unchanged. It relies only on the reason in the error's details, because a proxy can
// send any status code.
func RegionExchangeError(err error) error {
	info := reason.Info(err)
	switch info.GetReason() {
	case reason.SessionEnded, reason.EdgeReplaced:
		return WithMessage(fsm.ErrSession, status.Convert(err).Message())
	case reason.RegionDestroyed:
		return WithMessage(fsm.ErrDestroyed, status.Convert(err).Message())
	case reason.Region:
		return WithMessage(fsm.ErrRegion, status.Convert(err).Message())
	case reason.ClusterRecovered:
		g := &fsm.GenerationError{}
		if _, bad := fmt.Sscan(info.Metadata[reason.GenerationKey], &g.Current); bad == nil {
			return g
		}
	}
	return err
}

var regionChanges = map[string]fsm.RegionChange{
	"add": fsm.AddRegion, "remove": fsm.RemoveRegion, "destroy": fsm.DestroyRegion, "leave": fsm.LeaveParent,
	"clear-alarm": fsm.ClearRegionAlarm, "drain": fsm.DrainRegion, "undrain": fsm.UndrainRegion, "replace": fsm.ReplaceRegion,
}

// ChangeRegionCommand converts a request of Regions.Change. It returns an *fsm.FieldError if the
// change is unknown, or destroys a region without the confirmation. The caller must validate the
// command.
func ChangeRegionCommand(req *tkcoordv1.RegionsChangeRequest) (fsm.ChangeRegion, error) {
	action, known := regionChanges[req.Change]
	if !known {
		return fsm.ChangeRegion{}, &fsm.FieldError{
			Field: "change",
			Value: fmt.Sprintf("%.64q", req.Change),
			Want:  "add, drain, undrain, remove, destroy, replace, clear-alarm or leave",
		}
	}
	if action == fsm.DestroyRegion && !req.ConfirmDestroyed {
		return fsm.ChangeRegion{}, &fsm.FieldError{Field: "confirm_destroyed", Value: "false", Want: "true, which confirms that no node " +
			"of the region will run again: a region that is only cut off goes on spending its half " +
			"of each delegated key, and limits are exceeded by that much"}
	}
	return fsm.ChangeRegion{
		Action: action, Name: req.Region, Authority: req.Authority, Generation: req.Generation, TrustsReports: req.TrustReports,
		Policies: req.Policies, MayChangeKeys: req.MayChangeKeys,
	}, nil
}

// RegionIdentity returns the identity with which the region of that name, whose state is m,
// addresses its parent.
func RegionIdentity(name string, m *fsm.Machine) *tkcoordv1.RegionIdentity {
	return &tkcoordv1.RegionIdentity{Region: name, ClusterId: m.ClusterID(), Generation: m.Generation(), ParentId: m.Parent().Owner}
}
