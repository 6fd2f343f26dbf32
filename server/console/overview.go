package console

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// maxBusiest is the number of policies that the overview lists.
const maxBusiest = 6

type overviewPage struct {
	Status  *tkcoordv1.StatusResponse
	Notices []notice
	Traffic *traffic
	Busiest []policyTotals
	// Healthy is the number of healthy members.
	Healthy int
}

type policyTotals struct {
	Name string
	totals
}

// A notice is a condition that needs attention. Level is "bad" or "warn".
type notice struct{ Level, Title, Text string }

func showOverview(v *visit) {
	status, f := call[tkcoordv1.StatusResponse](v, tkcoordv1.Admin_Status_FullMethodName, &tkcoordv1.StatusRequest{})
	if f != nil {
		if v.checkRole(tkcoordv1.Admin_Status_FullMethodName) != nil {
			v.redirect(link("policies")) // Support staff start there.
		} else {
			v.showFailure(f)
		}
		return
	}
	page := overviewPage{Status: status, Notices: noticesOf(status), Traffic: v.readTraffic("")}
	for name, sum := range page.Traffic.ByPolicy() {
		page.Busiest = append(page.Busiest, policyTotals{name, sum})
	}
	slices.SortFunc(page.Busiest, func(a, b policyTotals) int {
		return cmp.Or(cmp.Compare(b.Requests(), a.Requests()), cmp.Compare(a.Name, b.Name))
	})
	page.Busiest = head(page.Busiest, maxBusiest)
	for _, m := range status.Members {
		if m.Healthy {
			page.Healthy++
		}
	}
	v.show("overview", "Overview", "overview", page)
}

// noticesOf returns the alarms and other problems in the status of a node.
func noticesOf(s *tkcoordv1.StatusResponse) (all []notice) {
	addIf := func(condition bool, level, title, text string) {
		if condition {
			all = append(all, notice{level, title, sentence(text)})
		}
	}
	addIf(!s.Serving, "bad", "This node does not serve", s.NotServingReason)
	for _, a := range s.Alarms {
		title := "Alarm " + a.Kind
		if a.NodeId != "" {
			title += " on " + a.NodeId
		}
		addIf(true, "bad", title, fmt.Sprintf("%s (since %s)", a.Detail, formatTime(a.RaisedAtMs)))
	}
	addIf(s.ParentUnreachable, "bad", "Cut off from the parent", "this region can use only its escrow and its guaranteed minimums")
	addIf(s.ParentJoinProblem != "", "warn", "This cluster has not joined its parent", s.ParentJoinProblem)
	addIf(s.ParentMismatch != "", "warn", "This node names another parent", s.ParentMismatch)
	addIf(s.NoTrafficReason != "", "warn", "This node is not ready for traffic", s.NoTrafficReason)
	addIf(s.LowDisk != nil, "warn", "This node is short of disk space",
		fmt.Sprintf("%d MiB of %d MiB are available", s.LowDisk.GetAvailableBytes()>>20, s.LowDisk.GetSizeBytes()>>20))
	for _, name := range s.RegionApplicants {
		addIf(true, "warn", "The cluster "+name+" asks to be a region", "to accept it, use the command tkcoord region add")
	}
	for _, name := range s.ClaimedRegions {
		addIf(true, "warn", "A restored copy claims the region "+name, "to accept it, use the command tkcoord region replace")
	}
	for _, h := range s.Holds {
		all = append(all, holdNotice(h))
	}
	more := s.HeldPolicies - int64(len(s.Holds))
	addIf(more > 0, "warn", "More policies are on hold", fmt.Sprintf("%d are not listed here", more))
	return all
}

func holdNotice(h *tkcoordv1.RecoveryHold) notice {
	effect, where := "It denies requests", ""
	if h.Refills {
		effect = "Its keys refill from empty"
	}
	if h.Inherited {
		where = " at the root"
	}
	return notice{"warn", "The policy " + h.Policy + " is on hold after a recovery",
		fmt.Sprintf("%s until %s. The command tkcoord policy reopen%s ends the hold.", effect, formatTime(h.UntilMs), where)}
}

// head returns at most the first n elements of all.
func head[T any](all []T, n int) []T { return all[:min(n, len(all))] }
