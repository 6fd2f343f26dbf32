package wire

import (
	"cmp"
	"fmt"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/policy"
)

const (
	// defaultMaxResults is the number of entries that GetFairShares and GetOccupancy list by default.
	defaultMaxResults = 100
	// maxResultsLimit is the upper bound of a request's max_results field.
	maxResultsLimit = 10_000
)

// GetFairSharesResponse builds the response to Admin.GetFairShares from a view of the state machine.
func GetFairSharesResponse(v *fsm.View, req *tkcoordv1.GetFairSharesRequest) (*tkcoordv1.GetFairSharesResponse, error) {
	s, err := v.TenantUsageOf(req.Policy, int(min(maxResultsLimit, max(0, cmp.Or(req.MaxResults, defaultMaxResults)))))
	if err != nil {
		return nil, err
	}
	res := &tkcoordv1.GetFairSharesResponse{
		ClockMs: int64(v.Now()), WindowStartMs: int64(s.Window.Start), WindowEndMs: int64(s.Window.End),
		Limit: int64(s.Limit), Granted: int64(s.Granted), HeldBack: int64(s.HeldBack),
		Tenants: int64(s.Tenants), Expected: int64(s.Expected),
	}
	for i := range s.List {
		x := &s.List[i]
		res.FairShares = append(res.FairShares, &tkcoordv1.TenantFairShare{
			Tenant: x.Tenant, Weight: uint32(x.Weight), Guaranteed: int64(x.Share), Granted: int64(x.Credits),
			Used: int64(x.Used), Assumed: int64(x.Assumed), Debt: int64(x.Debt),
			Refused: int64(x.Refused), RefusedExhausted: int64(x.Exhausted), Expected: x.Expected,
		})
	}
	return res, nil
}

// GetOccupancyResponse builds the response to Admin.GetOccupancy from a view of the state machine.
func GetOccupancyResponse(v *fsm.View, req *tkcoordv1.GetOccupancyRequest) (*tkcoordv1.GetOccupancyResponse, error) {
	o, err := v.OccupancyOf(req.Policy, escrow.StoredKey(req.Key, req.Shortened))
	if err != nil {
		return nil, err
	}
	limit := int(min(maxResultsLimit, cmp.Or(req.MaxResults, defaultMaxResults)))
	res := &tkcoordv1.GetOccupancyResponse{
		Limit: o.Limit, Terms: termsToProto(&o.Config), PerKey: o.Config.PerKey, Slots: o.Slots, Fenced: o.Reclaimed,
		Edges: int64(len(o.Shares)), Tickets: int64(len(o.Tickets)),
	}
	for i, x := range o.Shares {
		res.Shared, res.InUse = res.Shared+x.MaxInFlight(), res.InUse+x.InUse
		res.Recalled, res.Waiting = res.Recalled+x.MaxInFlight()-x.Share, res.Waiting+x.Waiting
		if i < limit {
			res.Shares = append(res.Shares, &tkcoordv1.EdgeShare{
				Edge: holderName(x.Name), Share: x.Share, InUse: x.InUse, Want: x.Want,
				Recalled: x.MaxInFlight() - x.Share, Waiting: x.Waiting,
				Estimate: x.Estimate, UsesPermits: x.UsesSlots, SilentMs: int64(max(0, v.Now()+o.Config.ShareTTL()-x.ExpiresAt)),
			})
		}
	}
	for i, t := range o.Tickets {
		if t.Token != 0 {
			res.Permits += t.N
		} else {
			res.Waiting += t.N
		}
		if i < limit {
			res.Queue = append(res.Queue, TicketToProto(&t, v.Now()))
		}
	}
	for _, s := range o.SlotHolders[:min(len(o.SlotHolders), max(0, limit))] {
		res.SlotHolders = append(res.SlotHolders, TicketToProto(&s, v.Now()))
	}
	return res, nil
}

// TicketToProto converts the description of a ticket or a slot. now is the current time on the cluster clock.
func TicketToProto(t *fsm.TicketState, now clock.Millis) *tkcoordv1.Ticket {
	return &tkcoordv1.Ticket{Holder: t.Holder, N: t.N, Token: t.Token, ExpiresInMs: int64(max(0, t.ExpiresAt-now)), Revoked: t.Revoked}
}

// holderName returns the display name of a holder: the ID of an edge, or "region NAME" for a
// region.
func holderName(edge string) string {
	if name, ok := fsm.RegionOf(edge); ok {
		return "region " + name
	}
	return edge
}

// RegionStatusToProto converts a region's state, but leaves the Holdings field empty. now is the
// current time on the cluster clock. SilentMs is -1 if the region has never been seen.
func RegionStatusToProto(x *fsm.RegionState, now clock.Millis) *tkcoordv1.RegionStatus {
	s := &tkcoordv1.RegionStatus{
		Name: x.Name, ClusterId: x.ClusterID, Removed: x.Removed, SilentMs: -1, RoundTripMs: int64(x.RoundTrip),
		Exchanges: x.Exchanges, Refused: x.Refused, OwnAuthority: x.Authority != "", LocalPolicies: LocalReportToProto(&x.Local),
		Draining: x.Drain != fsm.NotDraining, DrainAcknowledged: x.Drain == fsm.DrainAcknowledged, Generation: x.Generation,
		MayHoldLostKeys: x.MayHoldLostKeys, Policies: x.Access.Policies, MayChangeKeys: x.Access.MayChangeKeys,
	}
	for _, c := range x.LiveClaims(now) {
		s.Claims = append(s.Claims, &tkcoordv1.RegionClaim{Generation: c.Generation, SilentMs: int64(max(0, now-c.LastSeen))})
	}
	if x.LastSeen != 0 {
		s.SilentMs = int64(max(0, now-x.LastSeen))
	}
	return s
}

// EscrowStatusToProto describes a region's escrow under a policy that it has inherited from the
// root. mayBeHome is true if the root can delegate keys to the region.
func EscrowStatusToProto(x *fsm.PolicyStatus, mayBeHome bool) *tkcoordv1.EscrowStatus {
	c := &x.Counters
	e := &tkcoordv1.EscrowStatus{
		Policy: x.Name, Keys: c.LiveKeys, Held: int64(c.LiveCapacity), Outstanding: int64(c.LiveOutstanding),
		Refused: c.Refused, Forwarded: !x.ServedFromEscrow(policy.Charge) && !x.Leasing.ByNodes, MayHaveHomes: mayBeHome && x.MayHaveHomes,
	}
	if x.Concurrency.Shared > 0 {
		e.Held, e.Outstanding = x.Concurrency.Limit, x.Concurrency.Shared
	}
	return e
}

// RegionHoldingToProto converts what a region holds under one policy.
func RegionHoldingToProto(h fsm.RegionHolding) *tkcoordv1.RegionHolding {
	return &tkcoordv1.RegionHolding{
		Policy: h.Policy, Keys: h.Keys, Held: int64(h.Held), Used: int64(h.Used), Assumed: int64(h.Assumed), Unspent: int64(h.Unspent),
	}
}

// AlarmToProto converts an alarm.
func AlarmToProto(a fsm.RaisedAlarm) *tkcoordv1.Alarm {
	return &tkcoordv1.Alarm{Kind: a.Kind, NodeId: a.Node, Detail: a.Detail, RaisedAtMs: int64(a.At)}
}

// SettingsFromProto converts the settings for a new cluster. It returns the defaults if s is nil,
// and uses the default for an audit bound that is 0. MaxStateBytes is 0 in the result unless s sets it. SettingsFromProto fails if a
// setting is out of range.
func SettingsFromProto(s *tkcoordv1.ClusterSettings) (fsm.Settings, error) {
	settings := fsm.DefaultSettings()
	if s == nil {
		settings.MaxStateBytes = 0
		return settings, nil
	}
	settings.MaxLeaseTTL, settings.SessionIdle = clock.Millis(s.MaxLeaseTtlMs), clock.Millis(s.SessionIdleMs)
	settings.Rates = clock.Rates{Drift: clock.PPM(s.ClockDriftPpm), Slew: clock.PPM(s.ClockSlewPpm)}
	settings.MaxAudits = int(cmp.Or(s.AuditRecords, int64(settings.MaxAudits)))
	settings.MaxAuditBytes = int(cmp.Or(s.AuditBytes, int64(settings.MaxAuditBytes)))
	err := settings.Validate()
	settings.MaxStateBytes = int(s.MaxStateBytes)
	if s.MaxStateBytes != 0 {
		err = cmp.Or(err, CheckMaxStateSize(s.MaxStateBytes))
	}
	return settings, err
}

// CheckMaxStateSize returns an *fsm.FieldError unless a cluster accepts a maximum state size of the given bytes.
func CheckMaxStateSize(bytes int64) error {
	if bytes < capacity.LowestMaxStateSize || bytes > fsm.HighestMaxStateSize {
		want := fmt.Sprintf("%s to %s", capacity.FormatBytes(capacity.LowestMaxStateSize), capacity.FormatBytes(fsm.HighestMaxStateSize))
		return &fsm.FieldError{Field: "max_state_bytes", Value: fmt.Sprint(bytes), Want: want}
	}
	return nil
}

// StateUsageToProto converts the size of the state. It returns nil before the bootstrap.
func StateUsageToProto(s fsm.StateUsage) *tkcoordv1.StateUsage {
	if s.MaxBytes == 0 {
		return nil
	}
	out := &tkcoordv1.StateUsage{
		MaxBytes: int64(s.MaxBytes), UsedBytes: int64(s.Used), PolicyGuaranteedBytes: int64(s.PolicyGuaranteed),
		PaidReserveBytes: int64(s.PaidReserve), PaidUsedBytes: int64(s.PaidUsed),
		ClusterMemoryBytes: capacity.Replicated.MemoryNeededFor(int64(s.LeastMaxBytes)),
	}
	for _, p := range s.Crowded {
		out.CrowdedPolicies = append(out.CrowdedPolicies, &tkcoordv1.CrowdedPolicy{Name: p.Name, Problem: p.Problem(), Advice: p.Advice()})
	}
	for _, u := range s.Users {
		user := &tkcoordv1.StateUser{Kind: "policy", Name: u.Name, UsedBytes: int64(u.Bytes), RoomBytes: int64(u.Room)}
		if u.IsCaller {
			user.Kind = "caller"
		}
		out.LargestUsers = append(out.LargestUsers, user)
	}
	return out
}

// BoundsToProto converts the status of bounds.
func BoundsToProto(bounds []bound.Status) (all []*tkcoordv1.Bound) {
	for _, s := range bounds {
		b := &tkcoordv1.Bound{Name: string(s.Bound), Limit: int64(s.Limit), Used: int64(s.Used), LargestUsed: int64(s.LargestHeld)}
		if s.LargestHeld > 0 {
			b.Largest = s.Largest.String()
		}
		all = append(all, b)
	}
	return all
}
