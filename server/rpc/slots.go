package rpc

import (
	"context"
	"crypto/rand"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/transport"
)

// Admit takes a slot and, if the policy has a rate too, one unit of it: both or
// neither. The fields cost, hold and value have no effect.
func (r *RateLimiter) Admit(ctx context.Context, req *throttlekitv1.AdmitRequest) (*throttlekitv1.AdmitResponse, error) {
	begin := time.Now()
	req.Key = escrow.KeyOf(req.Key)
	res, err := ask[*throttlekitv1.AdmitResponse](ctx, r.door, req)
	if e := r.door.catalog.find(req.GetPolicy()); e != nil && err == nil {
		r.record.Admission(ctx, monitor.Admission{
			Policy: e.Name, Strategy: string(e.Strategy), Key: req.GetKey(), Cost: 1,
			Decision: fromWire(res.Decision), Lane: monitor.LaneOf(res.BindingAxis), Took: time.Since(begin),
		})
	}
	return res, err
}

func admit(_ *door, req *throttlekitv1.AdmitRequest) (fsm.Command, error) {
	cmd := &fsm.Admit{Policy: req.GetPolicy(), Key: req.GetKey()}
	_, _ = rand.Read(cmd.Nonce[:]) // never fails
	return cmd, nil
}

func admitted(_ *door, _ *throttlekitv1.AdmitRequest, a *transport.Applied) (*throttlekitv1.AdmitResponse, error) {
	return &throttlekitv1.AdmitResponse{
		Decision: wireDecision(&a.Admission.Decision), LeaseId: a.Admission.LeaseID,
		LeaseExpiresAt: int64(a.Admission.ExpiresAt), BindingAxis: a.Admission.Axis,
	}, nil
}

// Release gives a slot back.
func (r *RateLimiter) Release(ctx context.Context, req *throttlekitv1.ReleaseRequest) (*throttlekitv1.ReleaseResponse, error) {
	if !nameable(req.GetLeaseId()) {
		return &throttlekitv1.ReleaseResponse{}, nil
	}
	return ask[*throttlekitv1.ReleaseResponse](ctx, r.door, req)
}

func release(_ *door, req *throttlekitv1.ReleaseRequest) (fsm.Command, error) {
	return &fsm.Release{LeaseID: req.GetLeaseId(), Dropped: req.GetDropped()}, nil
}

func released(*door, *throttlekitv1.ReleaseRequest, *transport.Applied) (*throttlekitv1.ReleaseResponse, error) {
	return &throttlekitv1.ReleaseResponse{}, nil
}

// Heartbeat renews slots for fsm.SlotTTL.
func (r *RateLimiter) Heartbeat(ctx context.Context, req *throttlekitv1.HeartbeatRequest) (*throttlekitv1.HeartbeatResponse, error) {
	return ask[*throttlekitv1.HeartbeatResponse](ctx, r.door, req)
}

func heartbeat(_ *door, req *throttlekitv1.HeartbeatRequest) (fsm.Command, error) {
	ids := req.GetLeaseIds()
	if len(ids) > fsm.MaxLeaseIDs {
		return nil, tooMany("lease_ids", len(ids), fsm.MaxLeaseIDs)
	}
	cmd := &fsm.Heartbeat{LeaseIDs: make([]string, 0, len(ids))}
	for _, id := range ids {
		if nameable(id) {
			cmd.LeaseIDs = append(cmd.LeaseIDs, id)
		}
	}
	return cmd, nil
}

func kept(_ *door, req *throttlekitv1.HeartbeatRequest, a *transport.Applied) (*throttlekitv1.HeartbeatResponse, error) {
	res := &throttlekitv1.HeartbeatResponse{LiveIds: a.Beat.Live, NextDeadline: int64(a.Beat.NextDeadline)}
	if len(res.LiveIds) < len(req.GetLeaseIds()) {
		res.ReclaimedIds = reclaimed(req.GetLeaseIds(), res.LiveIds)
	}
	return res, nil
}

// nameable reports whether an id can be that of a slot. Others need not be looked
// for.
func nameable(id string) bool { return id != "" && len(id) <= fsm.MaxLeaseIDLen }

// reclaimed returns the ids that are not in live, in their order. Ids that never named
// a slot are among them.
func reclaimed(ids, live []string) (all []string) {
	held := make(map[string]bool, len(live))
	for _, id := range live {
		held[id] = true
	}
	for _, id := range ids {
		if !held[id] {
			all = append(all, id)
		}
	}
	return all
}
