package cli

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/api/jsonv1"
)

// A statusReport is the output of tkcoord status. It is the status of the node with the most recent
// view, as the HTTP API returns it, together with the responses of the other members and the problems
// that follow from them.
type statusReport struct {
	jsonv1.Status
	Members  []memberReport `json:"members"` // takes the place of Status.Members
	Problems []string       `json:"problems"`
	// problemKinds has the kind of each element of Problems, for tkcoord doctor.
	problemKinds map[string]problemKind
}

// A memberReport is a member with its own response to a status request.
type memberReport struct {
	jsonv1.Member
	Error string             `json:"error"` // empty if the node responded
	Node  *jsonv1.NodeStatus `json:"node"`  // null if the node did not respond
}

// newStatusReport combines the results of status requests. At least one result must have a
// response.
func newStatusReport(results []statusResult) *statusReport {
	r := &statusReport{Status: jsonv1.StatusOf(freshestStatus(results)), Members: []memberReport{}, Problems: []string{}}
	for _, m := range r.Status.Members {
		r.Members = append(r.Members, newMemberReport(m, results))
	}
	r.findProblems(results)
	return r
}

func newMemberReport(m jsonv1.Member, results []statusResult) memberReport {
	r := memberReport{Member: m}
	if i := slices.IndexFunc(results, func(a statusResult) bool { return a.res != nil && a.res.NodeId == m.NodeID }); i >= 0 {
		r.Node = new(jsonv1.NodeStatusOf(results[i].res))
		return r
	}
	r.Error = "its address is not known"
	for _, a := range results {
		switch {
		case a.addr != m.GRPCAddress:
		case a.res != nil:
			r.Error = fmt.Sprintf("node %s answers at its address", a.res.NodeId)
		default:
			r.Error = a.err.Error()
		}
	}
	return r
}
