package service

import (
	"context"
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/route"
)

// Regions serves tkcoord.v1.Regions.
type Regions struct {
	tkcoordv1.UnimplementedRegionsServer
	admin      *Admin
	localities *regionLocalities
}

// Get describes the parent and the regions of this cluster.
func (r *Regions) Get(ctx context.Context, req *tkcoordv1.RegionsGetRequest) (*tkcoordv1.RegionsGetResponse, error) {
	scans := r.admin.scans
	if req.Holdings {
		release, err := scans.admit(ctx, scans.reads)
		if err != nil {
			return nil, err
		}
		defer release()
	}
	return route.AtLeader(ctx, r.admin.router, req, tkcoordv1.NewRegionsClient, tkcoordv1.RegionsClient.Get,
		func() (*tkcoordv1.RegionsGetResponse, error) {
			node := r.admin.node
			if err := node.ReadBarrier(ctx); err != nil {
				return nil, err
			}
			res := &tkcoordv1.RegionsGetResponse{Cluster: node.Cluster(), Parent: r.describeParent()}
			var regions []fsm.RegionState
			node.Replica().Query(func(m *fsm.Machine) { regions = m.Regions() })
			var holdings []fsm.RegionHolding
			if req.Holdings && len(regions) > 0 {
				err := scans.scan(ctx, scans.reads, func(v *fsm.View) error {
					holdings = v.RegionHoldings()
					return nil
				})
				if err != nil {
					return nil, err
				}
			}
			now := node.ClusterTime()
			node.Replica().Query(func(m *fsm.Machine) {
				if res.Parent != nil {
					res.Parent.LocalPolicies = wire.LocalReportToProto(m.LocalReport())
				}
				res.PoliciesWithoutFallback = listPoliciesWithoutFallback(m, res.Parent != nil)
				for _, x := range m.Applicants() {
					res.Applicants = append(res.Applicants, wire.RegionStatusToProto(&x, now))
				}
				for _, x := range m.DestroyedRegions() {
					res.Destroyed = append(res.Destroyed, wire.RegionStatusToProto(&x, now))
				}
			})
			for _, x := range regions {
				s := wire.RegionStatusToProto(&x, now)
				s.RecentRequests = r.localities.get(x.Name)
				node.Replica().Query(func(m *fsm.Machine) { s.DelegatedKeys = int64(m.DelegatedKeys(x.Name)) })
				for _, h := range holdings {
					if h.Region == x.Name {
						s.Holdings = append(s.Holdings, wire.RegionHoldingToProto(h))
					}
				}
				res.Regions = append(res.Regions, s)
			}
			return res, nil
		})
}

// listPoliciesWithoutFallback returns the names of the root's policies that have no fallback, sorted.
func listPoliciesWithoutFallback(m *fsm.Machine, inRegion bool) (names []string) {
	_, all := m.Policies()
	for i := range all {
		p := &all[i]
		isOfRoot := p.Inherited || !inRegion
		isLimit := p.Kind != policy.Domain // An Envoy domain only names the policies that count its requests.
		if isOfRoot && isLimit && p.Fallback == nil {
			names = append(names, p.Name)
		}
	}
	return names
}

// describeParent returns the status of the link to the parent, or nil in a root cluster.
func (r *Regions) describeParent() *tkcoordv1.ParentStatus {
	node := r.admin.node
	var p region.ParentState
	var all []fsm.PolicyStatus
	var destroyed, draining, mayBeHome bool
	var homeKeys int
	node.Replica().Query(func(m *fsm.Machine) {
		p, destroyed, draining = m.Parent(), m.HasAlarm(fsm.AlarmDestroyed), m.Position().Draining
		_, all = m.Policies()
		homeKeys, mayBeHome = m.HomeKeys(), m.MayBeHome()
	})
	s := &tkcoordv1.ParentStatus{
		ClusterId: p.Owner, RootId: p.Root.ID, ClockSampleAgeMs: -1, Unreachable: p.Unreachable, Removed: p.Removed, Destroyed: destroyed,
		Draining: draining, DelegatedKeys: int64(homeKeys),
	}
	switch {
	case node.UsesParent():
		r.admin.parent.Describe(s)
	case p.Owner == "":
		return nil
	default:
		s.Problem = fmt.Sprintf("node %s leads, and was started without --parent", node.ID())
	}
	if _, hasSample := p.Latest(node.Status().Term, p.SentAt); hasSample {
		s.ClockSampleAgeMs = int64(max(0, node.ClusterTime()-p.SentAt))
	}
	for i := range all {
		if x := &all[i]; x.Inherited {
			s.Escrows = append(s.Escrows, wire.EscrowStatusToProto(x, mayBeHome))
		}
	}
	return s
}

// Change applies an administrative change: it adds, drains, replaces, removes or destroys a region, clears
// a region's alarm, or makes this cluster leave its parent.
func (r *Regions) Change(ctx context.Context, req *tkcoordv1.RegionsChangeRequest) (*tkcoordv1.RegionsChangeResponse, error) {
	return route.AtLeader(ctx, r.admin.router, req, tkcoordv1.NewRegionsClient, tkcoordv1.RegionsClient.Change,
		func() (*tkcoordv1.RegionsChangeResponse, error) {
			cmd, err := wire.ChangeRegionCommand(req)
			if err != nil {
				return nil, err
			}
			if _, err := pki.ParseAuthorities(req.Authority); err != nil {
				return nil, &fsm.FieldError{Field: "authority", Value: err.Error(), Want: "certificates of authorities, as PEM"}
			}
			if err := cmd.Validate(); err != nil {
				return nil, err
			}
			if err := r.checkReplacement(ctx, cmd); err != nil {
				return nil, err
			}
			change := Change{Action: "region " + req.Change, Target: req.Region, After: describeAccessChange(&cmd)}
			applied, err := r.admin.node.Propose(ctx, &fsm.Audited{Command: cmd, Note: r.admin.audit.newNote(ctx, change)})
			if err == nil {
				err = applied.Err
			}
			res := &tkcoordv1.RegionsChangeResponse{}
			r.admin.node.Replica().Query(func(m *fsm.Machine) {
				if granted, ok := m.AccessOf(cmd.Name); ok && cmd.Action == fsm.AddRegion {
					res.Access = granted.String()
				}
			})
			return res, err
		})
}

// describeAccessChange lists the parts of a region's access that cmd sets.
func describeAccessChange(cmd *fsm.ChangeRegion) string {
	text := formatUnlessZero("policies=%s", strings.Join(cmd.Policies, ","))
	if cmd.MayChangeKeys != nil {
		text = fmt.Sprintf("may_change_keys=%t %s", *cmd.MayChangeKeys, text)
	}
	return strings.TrimSpace(text)
}

// checkReplacement returns an error if cmd would give a region's name to a cluster that is not asking for
// it, or would take it from one that is running.
func (r *Regions) checkReplacement(ctx context.Context, cmd fsm.ChangeRegion) (err error) {
	if cmd.Action != fsm.ReplaceRegion {
		return nil
	}
	node := r.admin.node
	if err := node.ReadBarrier(ctx); err != nil {
		return err
	}
	now := node.ClusterTime()
	node.Replica().Query(func(m *fsm.Machine) {
		for _, x := range m.Regions() {
			if x.Name == cmd.Name {
				err = x.CheckReplacement(cmd.Generation, now)
			}
		}
	})
	return err
}
