package wire

import (
	"fmt"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/policyproto"
	"github.com/tkcoord/tkcoord/policy/timezone"
)

// PolicyFromProto converts a policy in a request or a response, and compiles the time zones that it names
// without their rules. The caller must also call policy.Policy.Validate.
func PolicyFromProto(p *tkcoordv1.Policy) (policy.Policy, error) {
	return policyproto.FromProto(p, timezone.Compile)
}

func policyStatusToProto(p *fsm.PolicyStatus) *tkcoordv1.PolicyStatus {
	c := p.Counters
	return &tkcoordv1.PolicyStatus{
		Policy: policyproto.ToProto(p.Policy), Inherited: p.Inherited, Local: p.Local,
		Counters: &tkcoordv1.PolicyCounters{
			LiveKeys: c.LiveKeys, LiveCapacity: int64(c.LiveCapacity), LiveOutstanding: int64(c.LiveOutstanding),
			LiveUsed: int64(c.LiveUsed), LiveAssumed: int64(c.LiveAssumed),
			GrantedTotal: int64(c.GrantedTotal), ReturnedTotal: int64(c.ReturnedTotal), UsedTotal: int64(c.Used),
			RefusedTotal: c.Refused, WorstOvershoot: int64(c.WorstOvershoot),
		},
	}
}

// PoliciesFromProto converts and validates the policies in the request field with the given name.
// It returns an [fsm.FieldError] for the first invalid policy.
func PoliciesFromProto(field string, messages []*tkcoordv1.Policy) (all []policy.Policy, err error) {
	for i, p := range messages {
		q, err := PolicyFromProto(p)
		if err == nil {
			err = q.Validate()
		}
		if err != nil {
			return nil, &fsm.FieldError{Field: fmt.Sprintf("%s[%d]", field, i), Value: p.GetName(), Want: err.Error()}
		}
		all = append(all, q)
	}
	return all, nil
}

// GetPoliciesResponse returns the policies that the request names, or all of them if it names none.
// It fails with [fsm.ErrUnknownPolicy] if a named policy is not in all.
func GetPoliciesResponse(
	req *tkcoordv1.GetPoliciesRequest, version uint64, all []fsm.PolicyStatus,
) (*tkcoordv1.GetPoliciesResponse, error) {
	wanted := make(map[string]bool, len(req.Names))
	for _, n := range req.Names {
		wanted[n] = true
	}
	res := &tkcoordv1.GetPoliciesResponse{Version: version}
	for i := range all {
		if len(req.Names) > 0 && !wanted[all[i].Name] {
			continue
		}
		delete(wanted, all[i].Name)
		res.Policies = append(res.Policies, policyStatusToProto(&all[i]))
	}
	for _, n := range req.Names {
		if wanted[n] {
			return nil, fmt.Errorf("names: %q: %w", n, fsm.ErrUnknownPolicy)
		}
	}
	return res, nil
}

// ApplyPoliciesCommand converts a request of Admin.ApplyPolicies. It returns an *fsm.FieldError if
// a policy is invalid or the message is too long.
func ApplyPoliciesCommand(req *tkcoordv1.ApplyPoliciesRequest) (fsm.Policies, error) {
	put, err := PoliciesFromProto("put", req.Put)
	if err != nil {
		return fsm.Policies{}, err
	}
	if n := len(req.Message); n > fsm.MaxNoteLen {
		want := fmt.Sprint("at most ", fsm.MaxNoteLen)
		return fsm.Policies{}, &fsm.FieldError{Field: "message", Value: fmt.Sprintf("%d bytes", n), Want: want}
	}
	return fsm.Policies{Put: put, Delete: req.Delete, ExpectVersion: req.ExpectVersion, Local: req.Local}, nil
}
