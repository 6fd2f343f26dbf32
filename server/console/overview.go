package console

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/health"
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
	// Sites says whether the cluster survives the loss of a site, and what to change.
	Sites string
	// IsStandalone leaves out what only a cluster has.
	IsStandalone bool
}

type policyTotals struct {
	Name string
	totals
}

// A notice is a condition that needs attention. Level is "bad" or "warn".
type notice struct{ Level, Title, Text string }

func showOverview(v *visit) {
	status, f := call(v, v.services.Admin.Status, &tkcoordv1.StatusRequest{})
	if f != nil {
		if v.checkRole(tkcoordv1.Admin_Status_FullMethodName) != nil {
			v.redirect(link("policies")) // Support staff start there.
		} else {
			v.showFailure(f)
		}
		return
	}
	page := overviewPage{Status: status, Traffic: v.readTraffic(""), IsStandalone: v.node.IsStandalone}
	if !page.IsStandalone {
		page.Sites = v.describeSites()
	}
	for _, c := range status.Conditions {
		page.Notices = append(page.Notices, noticeOf(c))
	}
	page.Notices = append(page.Notices, noticesOfRefusals(page.Traffic.GetRefusals())...)
	for name, sum := range page.Traffic.ByPolicy() {
		page.Busiest = append(page.Busiest, policyTotals{name, sum})
	}
	slices.SortFunc(page.Busiest, func(a, b policyTotals) int {
		return cmp.Or(cmp.Compare(b.Requests(), a.Requests()), cmp.Compare(a.Name, b.Name))
	})
	page.Busiest = head(page.Busiest, maxBusiest)
	for _, m := range status.Members {
		if m.Healthy && !m.SlowDisk {
			page.Healthy++
		}
	}
	v.show("overview", "Overview", "overview", page)
}

// describeSites returns the leader's verdict on the loss of a site, or "" if the leader does not respond.
func (v *visit) describeSites() string {
	status, f := callLeader(v, v.services.Admin.LeaderStatus, &tkcoordv1.StatusRequest{})
	if f != nil || status.SiteSurvival == nil {
		return ""
	}
	return sentence(status.SiteSurvival.Summary) + " " + sentence(status.SiteSurvival.Advice)
}

// noticeOf returns the notice for a condition of the node or its cluster.
func noticeOf(c *health.Condition) notice {
	level := "bad"
	if c.Warning {
		level = "warn"
	}
	return notice{level, health.Cause(c.Cause).Title(), sentence(health.Describe(c))}
}

// maxRefusalNotices is the number of mistakes of applications that the overview names.
const maxRefusalNotices = 4

// noticesOfRefusals returns the notices for the most frequent of the calls that were invalid or forbidden.
func noticesOfRefusals(all []*tkcoordv1.Refusal) (notices []notice) {
	for _, r := range head(all, maxRefusalNotices) {
		title := fmt.Sprintf("Failed calls from %s, most recently at %s", cmp.Or(r.Name, "an anonymous caller"), r.Address)
		notices = append(notices, notice{"warn", title, fmt.Sprintf("%d × %s. %s", r.Calls, r.Method, sentence(r.Reason))})
	}
	if len(all) > maxRefusalNotices {
		notices = append(notices, notice{"warn", "Other calls have failed too", "The command tkcoord doctor refused lists them."})
	}
	return notices
}

// head returns at most the first n elements of all.
func head[T any](all []T, n int) []T { return all[:min(n, len(all))] }
