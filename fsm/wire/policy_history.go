package wire

import (
	"cmp"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/policyproto"
)

const (
	// defaultHistoryPage is the number of versions in a page if the request names none.
	defaultHistoryPage = 100
	// maxListedChanges is the number of changes that are listed for one version.
	maxListedChanges = 10
	// historyPageBytes is the size at which a page ends, and at which the list of changes of a version ends.
	historyPageBytes = 1 << 20
)

// PolicyHistoryResponse returns the page of the history that the request selects. It fails with
// [fsm.ErrUnknownPolicy] if the request names a policy that neither exists nor occurs in the history.
func PolicyHistoryResponse(req *tkcoordv1.GetPolicyHistoryRequest, h *fsm.PolicyHistory) (*tkcoordv1.GetPolicyHistoryResponse, error) {
	if req.PageSize < 0 || req.PageSize > fsm.MaxHistoryVersions {
		want := fmt.Sprint("0 to ", fsm.MaxHistoryVersions)
		return nil, &fsm.FieldError{Field: "page_size", Value: fmt.Sprint(req.PageSize), Want: want}
	}
	res := &tkcoordv1.GetPolicyHistoryResponse{CurrentVersion: h.Current, OldestVersion: h.Oldest()}
	known, bytes := req.Name == "", 0
	for v, policies := range h.Versions() {
		replaced := replacedNamed(v, req.Name)
		known = known || len(replaced) > 0 || policies[req.Name] != nil
		if req.Name != "" && len(replaced) == 0 || req.BeforeVersion != 0 && v.Version >= req.BeforeVersion {
			continue
		}
		if len(res.Versions) == int(cmp.Or(req.PageSize, defaultHistoryPage)) || bytes >= historyPageBytes {
			res.NextBeforeVersion = v.Version + 1
			break
		}
		w := policyVersionToProto(v)
		w.Changes = listChanges(replaced, policies)
		w.OmittedChanges = int64(len(replaced) - len(w.Changes))
		res.Versions, bytes = append(res.Versions, w), bytes+proto.Size(w)
	}
	if !known {
		return nil, fmt.Errorf("name: %.300q: %w", req.Name, fsm.ErrUnknownPolicy)
	}
	return res, nil
}

// replacedNamed returns the change that v made to the named policy, if any, or all its changes if name is empty.
func replacedNamed(v *fsm.PolicyVersion, name string) []fsm.ReplacedPolicy {
	if name == "" {
		return v.Replaced
	}
	i, found := slices.BinarySearchFunc(v.Replaced, name, func(r fsm.ReplacedPolicy, name string) int { return cmp.Compare(r.Name, name) })
	if !found {
		return nil
	}
	return v.Replaced[i : i+1]
}

// policyVersionToProto converts a version without its list of changes.
func policyVersionToProto(v *fsm.PolicyVersion) *tkcoordv1.PolicyVersion {
	w := &tkcoordv1.PolicyVersion{
		Version: v.Version, PreviousVersion: v.Previous, AtMs: int64(v.At), Caller: v.Who, Role: v.Role, Action: v.What, Target: v.On,
		Message: v.Message, AuditNumber: v.Audit, Inherited: v.Inherited,
	}
	for _, r := range v.Replaced {
		switch {
		case r.Before == nil:
			w.Added++
		case r.Deleted:
			w.Deleted++
		default:
			w.Updated++
		}
	}
	return w
}

// listChanges converts the first few changes of a version. after holds the policies of that version.
func listChanges(replaced []fsm.ReplacedPolicy, after map[string]*fsm.PolicyDefinition) (all []*tkcoordv1.PolicyChange) {
	toProto := func(d *fsm.PolicyDefinition) *tkcoordv1.Policy {
		if d == nil {
			return nil
		}
		return policyproto.ToProto(d.Policy)
	}
	for i, bytes := 0, 0; i < min(len(replaced), maxListedChanges) && bytes < historyPageBytes; i++ {
		c := &tkcoordv1.PolicyChange{Before: toProto(replaced[i].Before), After: toProto(after[replaced[i].Name])}
		all, bytes = append(all, c), bytes+proto.Size(c)
	}
	return all
}
