package console

import (
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
)

// A historyPage shows the versions of the policies, or the audit log. Both are newest first.
type historyPage struct {
	// Policy is the only policy whose versions are shown, or empty.
	Policy   string
	Failure  *failure
	Versions []version
	Records  []*tkcoordv1.AuditRecord
	// Newest and Older are the URLs of other pages, or empty.
	Newest, Older string
}

type version struct {
	*tkcoordv1.PolicyVersion
	Diffs []policy.Change
}

func showHistory(v *visit) {
	page, before := historyPage{Policy: v.param("policy")}, v.numberParam("before", 64)
	req := &tkcoordv1.GetPolicyHistoryRequest{Name: page.Policy, BeforeVersion: before, PageSize: maxRows}
	res, f := callLeader(v, v.services.Admin.GetPolicyHistory, req)
	page.Failure = f
	for _, x := range res.GetVersions() {
		page.Versions = append(page.Versions, version{x, compare(x.Changes)})
	}
	if before > 0 {
		page.Newest = link("history", "policy", page.Policy)
	}
	if next := res.GetNextBeforeVersion(); next > 0 {
		page.Older = link("history", "policy", page.Policy, "before", next)
	}
	v.show("history", "Policy changes", "history", page)
}

// compare returns the fields that the changes have changed.
func compare(changes []*tkcoordv1.PolicyChange) []policy.Change {
	var before, after []policy.Policy
	add := func(to *[]policy.Policy, message *tkcoordv1.Policy) {
		if message == nil {
			return
		}
		if p, err := wire.PolicyFromProto(message); err == nil { // Only a policy of a later release can fail.
			*to = append(*to, p)
		}
	}
	for _, c := range changes {
		add(&before, c.Before)
		add(&after, c.After)
	}
	return policy.Compare(before, after)
}

// summarizeChange describes the policy that c adds or deletes.
func summarizeChange(c policy.Change) string {
	if c.Kind == policy.Delete {
		return definition{Policy: &c.Old}.Summary()
	}
	return definition{Policy: &c.New}.Summary()
}

func showAudit(v *visit) {
	var page historyPage
	before := v.numberParam("before", 63)
	page.Records, page.Failure = v.readAudit(before)
	if before > 0 {
		page.Newest = link("audit")
	}
	if len(page.Records) > pageSize {
		page.Records = page.Records[:pageSize]
		page.Older = link("audit", "before", page.Records[pageSize-1].Number)
	}
	v.show("audit", "Audit log", "history", page)
}

// readAudit returns the audit records below a number, or the newest if before is 0, newest first. It returns
// more than pageSize records if there are that many.
func (v *visit) readAudit(before uint64) (all []*tkcoordv1.AuditRecord, _ *failure) {
	read := func(after uint64) (*tkcoordv1.GetAuditResponse, *failure) {
		req := &tkcoordv1.GetAuditRequest{After: after}
		if !v.node.HasLeader {
			req.WaitMs = 1 // With a wait, the node reads its own replica.
		}
		return call(v, v.services.Admin.GetAudit, req)
	}
	end, f := read(math.MaxInt64)
	if f != nil {
		return nil, f
	}
	newest := end.Last
	if before > 0 {
		newest = min(newest, before-1)
	}
	// The log is read forwards and has gaps where records were dropped, so look further back until a page is full.
	for span := uint64(pageSize + 1); newest > 0 && len(all) <= pageSize; span *= 4 {
		start := newest - min(newest, span)
		var found []*tkcoordv1.AuditRecord
		for after := start; after < newest; {
			res, f := read(after)
			if f != nil {
				return nil, f
			}
			found = append(found, slices.DeleteFunc(res.Records, func(r *tkcoordv1.AuditRecord) bool { return r.Number > newest })...)
			after = max(res.NextAfter, after+1)
		}
		slices.Reverse(found)
		all, newest = append(all, found...), start
	}
	return all, nil
}
