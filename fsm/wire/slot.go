package wire

import (
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/fsm"
)

// AdmitCommand converts a request of RateLimiter.Admit. The caller must set the command's nonce.
func AdmitCommand(req *throttlekitv1.AdmitRequest) *fsm.Admit {
	return &fsm.Admit{Policy: req.GetPolicy(), Key: req.GetKey()}
}

// AdmitResponse converts the result of an [fsm.Admit].
func AdmitResponse(r *fsm.Result) *throttlekitv1.AdmitResponse {
	return &throttlekitv1.AdmitResponse{
		Decision: DecisionToProto(&r.Admission.Decision), LeaseId: r.Admission.LeaseID,
		LeaseExpiresAt: int64(r.Admission.ExpiresAt), BindingAxis: r.Admission.Axis,
	}
}

// ReleaseCommand converts a request of RateLimiter.Release.
func ReleaseCommand(req *throttlekitv1.ReleaseRequest) *fsm.Release {
	return &fsm.Release{LeaseID: req.GetLeaseId(), Dropped: req.GetDropped()}
}

// HeartbeatCommand converts a request of RateLimiter.Heartbeat. It omits invalid lease IDs.
func HeartbeatCommand(req *throttlekitv1.HeartbeatRequest) (*fsm.Heartbeat, error) {
	ids := req.GetLeaseIds()
	if len(ids) > fsm.MaxLeaseIDs {
		return nil, tooMany("lease_ids", len(ids), fsm.MaxLeaseIDs)
	}
	cmd := &fsm.Heartbeat{LeaseIDs: make([]string, 0, len(ids))}
	for _, id := range ids {
		if ValidLeaseID(id) {
			cmd.LeaseIDs = append(cmd.LeaseIDs, id)
		}
	}
	return cmd, nil
}

// HeartbeatResponse converts the result of an [fsm.Heartbeat].
func HeartbeatResponse(req *throttlekitv1.HeartbeatRequest, r *fsm.Result) *throttlekitv1.HeartbeatResponse {
	res := &throttlekitv1.HeartbeatResponse{LiveIds: r.Beat.Live, NextDeadline: int64(r.Beat.NextDeadline)}
	if len(res.LiveIds) < len(req.GetLeaseIds()) {
		res.ReclaimedIds = ReclaimedIDs(req.GetLeaseIds(), res.LiveIds)
	}
	return res
}

// ValidLeaseID reports whether id could be the lease ID of a slot. An invalid ID need not be looked
// up.
func ValidLeaseID(id string) bool { return id != "" && len(id) <= fsm.MaxLeaseIDLen }

// ReclaimedIDs returns the IDs in ids that are not in live, in order. The result may include IDs
// that never named a slot.
func ReclaimedIDs(ids, live []string) (all []string) {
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
