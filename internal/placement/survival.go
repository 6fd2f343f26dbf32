package placement

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// Survival says whether a cluster survives the loss of any one site.
type Survival struct {
	Survives bool
	// CriticalSites lists the sites that are known to be critical.
	CriticalSites []string
	// Summary states the result for people, and Advice says what to change. Advice is empty if Survives is true.
	Summary, Advice string
}

// Assess says whether a cluster, which must have a voter, survives the loss of any one site. The
// result does not depend on the sites of the nodes that are down, which only improve the advice.
func Assess(nodes []Node, maxVoters int) Survival {
	if countCritical(nodes) == 0 {
		return Survival{Survives: true, Summary: "the cluster survives the loss of any one site"}
	}
	s := Survival{Advice: "to change that, " + strings.Join(advise(nodes, maxVoters), ", then ")}
	voters, down := countVoters(nodes), namesOf(nodes, Node.isDownVoter)
	if voters-len(down) < quorum(nodes) {
		s.Summary = "the cluster has too few healthy voters for a quorum"
		return s
	}
	unlabeled := namesOf(nodes, func(n Node) bool { return n.isHealthyVoter() && n.Site == "" })
	s.CriticalSites = slices.DeleteFunc(sitesOf(nodes), func(site string) bool {
		return site == "" || margin(nodes, site)+len(unlabeled) >= 0
	})
	const prefix = "the cluster does not survive the loss of "
	sites := "site " + join(s.CriticalSites, "or")
	switch {
	case voters == 1 && len(s.CriticalSites) == 0:
		s.Summary = prefix + "the site of its only voter"
	case voters == 1:
		s.Summary = prefix + sites + ", which has its only voter"
	case len(s.CriticalSites) == 0:
		s.Summary = "the cluster may not survive the loss of a site, because --site is not set on " + join(unlabeled, "and")
	case len(down) > 0:
		s.Summary = prefix + sites + ", because it cannot count on " + join(down, "and")
	case len(s.CriticalSites) > 1:
		s.Summary = prefix + sites + ", each of which has half of the voters"
	default:
		s.Summary = fmt.Sprintf("%s%s, which has %d of the %d voters", prefix, sites, len(votersAt(nodes, s.CriticalSites[0])), voters)
	}
	return s
}

func votersAt(nodes []Node, site string) []string {
	return namesOf(nodes, func(n Node) bool { return n.IsVoter && n.Site == site })
}

// advise returns the steps after which a cluster with a critical site has none. It tries them on a
// copy of the nodes, with the changes that the leader would make before and after each step.
func advise(nodes []Node, maxVoters int) (steps []string) {
	if replaced := namesOf(nodes, func(n Node) bool { return n.IsReplaced }); len(replaced) > 0 {
		return []string{"first wait until the replacement of " + join(replaced, "and") + " is complete"}
	}
	next := Plan(nodes, maxVoters, "")
	nodes = settle(slices.Clone(nodes), maxVoters)
	if countCritical(nodes) == 0 && len(next.Promote) == 0 {
		return []string{"wait for the leader to demote a voter"}
	}
	if countCritical(nodes) == 0 {
		return []string{"wait for the leader to promote " + join(next.Promote, "and")}
	}
	if down := namesOf(nodes, Node.isDownVoter); len(down) > 0 {
		steps = append(steps, "repair or replace "+join(down, "and"))
		if slices.ContainsFunc(nodes, func(n Node) bool { return n.isDownVoter() && n.Site == "" }) {
			return steps // The next steps depend on a site that may not be known yet.
		}
		for i, n := range nodes {
			nodes[i].IsDown = n.IsDown && !n.IsVoter
		}
		nodes = settle(nodes, maxVoters)
		if countCritical(nodes) == 0 {
			return steps
		}
	}
	if unlabeled := namesOf(nodes, func(n Node) bool { return n.Site == "" && !n.IsDown && !n.NeverVotes }); len(unlabeled) > 0 {
		return append(steps, "set --site on "+join(unlabeled, "and")+", and run nodes at three or more sites")
	}
	nodes, additions := addMissingSites(nodes, maxVoters)
	steps = append(steps, additions...)
	if countCritical(nodes) == 0 {
		return steps
	}
	for _, site := range sitesOf(nodes) {
		larger := append(slices.Clone(nodes), Node{Name: "+1", Site: site})
		if len(steps) == 0 && site != "" && countCritical(settle(larger, maxVoters)) == 0 {
			return []string{"add a node at site " + site}
		}
	}
	return append(steps, "remove "+join(findSurplus(nodes, maxVoters), "and")+" with tkcoord operator member remove")
}

// addMissingSites returns the steps after which three sites have a node that can vote, and the nodes
// after those steps. Of two sites, one always has at least half of the voters.
func addMissingSites(nodes []Node, maxVoters int) (_ []Node, steps []string) {
	usableSites := func() []string {
		return sitesOf(slices.DeleteFunc(slices.Clone(nodes), func(n Node) bool { return !n.IsVoter && !n.IsCandidate() }))
	}
	for i, n := range nodes {
		if sites := usableSites(); len(sites) >= 3 || n.Site == "" || slices.Contains(sites, n.Site) {
			continue
		}
		if n.NeverVotes {
			steps = append(steps, "restart "+n.Name+" without --non-voter")
		} else {
			steps = append(steps, "repair or replace "+n.Name)
		}
		nodes[i].IsDown, nodes[i].NeverVotes = false, false
		nodes = settle(nodes, maxVoters)
	}
	// The names and sites of the new nodes are not valid for a real node.
	switch len(usableSites()) {
	case 1:
		nodes = append(nodes, Node{Name: "+2", Site: "+2"}, Node{Name: "+3", Site: "+3"})
		steps = append(steps, "add a node at each of two other sites")
	case 2:
		nodes = append(nodes, Node{Name: "+3", Site: "+3"})
		steps = append(steps, "add a node at a third site")
	}
	return settle(nodes, maxVoters), steps
}

// findSurplus returns the nodes to remove, in order, so that no site is critical. Three sites must have a node that can vote.
func findSurplus(nodes []Node, maxVoters int) (names []string) {
	for countCritical(nodes) > 0 && countVoters(nodes) > 1 {
		largest := slices.MaxFunc(sitesOf(nodes), func(a, b string) int {
			return cmp.Compare(len(votersAt(nodes, a)), len(votersAt(nodes, b)))
		})
		name := slices.Max(votersAt(nodes, largest))
		names = append(names, name)
		nodes = settle(slices.DeleteFunc(slices.Clone(nodes), func(n Node) bool { return n.Name == name }), maxVoters)
	}
	return names
}

// join formats a list, such as "a, b and c".
func join(words []string, conjunction string) string {
	if len(words) < 2 {
		return strings.Join(words, "")
	}
	return strings.Join(words[:len(words)-1], ", ") + " " + conjunction + " " + words[len(words)-1]
}
