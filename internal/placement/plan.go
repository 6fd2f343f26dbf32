package placement

import "slices"

// A Change is the next change of a cluster's voters. The zero value means no change.
type Change struct {
	// Promote names the non-voters that become voters, in the order of their promotion.
	Promote []string
	// Demote names the voter that then becomes a non-voter, or is empty.
	Demote string
}

// IsZero reports whether c changes nothing.
func (c Change) IsZero() bool { return len(c.Promote) == 0 && c.Demote == "" }

// apply returns a copy of nodes with the change made.
func (c Change) apply(nodes []Node) []Node {
	nodes = slices.Clone(nodes)
	for i, n := range nodes {
		nodes[i].IsVoter = n.IsVoter && n.Name != c.Demote || slices.Contains(c.Promote, n.Name)
	}
	return nodes
}

// Plan returns the next change of the voters. The names of the nodes must be unique and not empty.
// The change never demotes the node leader. It never raises the number of critical sites, except
// that a lone voter also grows to three with a node whose site is unknown.
//
// Plan makes the number of voters odd and as large as possible, up to maxVoters. An even number
// needs a larger quorum than the odd number below it, and tolerates no more failures. If that leaves
// a critical site, and moving one vote to a non-voter would leave none, Plan moves the vote instead.
// A site that returns after its voter was replaced gets its vote back in this way. Plan also demotes
// one of an even number of voters if that leaves no critical site, which undoes the first of two
// promotions if the second node has failed in between.
func Plan(nodes []Node, maxVoters int, leader string) Change {
	candidates := namesOf(nodes, Node.IsCandidate)
	growth := planGrowth(nodes, candidates, maxVoters)
	if countCritical(growth.apply(nodes)) == 0 || slices.ContainsFunc(nodes, Node.isDownVoter) {
		return growth
	}
	var promotions [][]string
	if countVoters(nodes)%2 == 0 {
		promotions = append(promotions, nil)
	}
	for _, to := range candidates {
		promotions = append(promotions, []string{to})
	}
	for _, promote := range promotions {
		for _, from := range slices.Backward(namesOf(nodes, Node.isVoter)) {
			if move := (Change{Promote: promote, Demote: from}); from != leader && countCritical(move.apply(nodes)) == 0 {
				return move
			}
		}
	}
	return growth
}

// planGrowth returns the best promotions that lead to the next odd number of voters.
func planGrowth(nodes []Node, candidates []string, maxVoters int) (best Change) {
	voters := countVoters(nodes)
	var bestCost []int
	consider := func(names ...string) {
		if cost := costOf(nodes, names); bestCost == nil || slices.Compare(cost, bestCost) < 0 {
			best, bestCost = Change{Promote: names}, cost
		}
	}
	needsOne, needsTwo := voters%2 == 0 && voters < maxVoters, voters%2 == 1 && voters+2 <= maxVoters
	for _, first := range candidates {
		if needsOne { // The quorum stays the same, so the promotion cannot do harm.
			consider(first)
		}
		for _, second := range candidates {
			if needsTwo && first != second && mayPromoteBoth(nodes, first, second) {
				consider(first, second)
			}
		}
	}
	return best
}

// mayPromoteBoth reports whether two non-voters may join an odd number of voters, which raises the
// quorum. They may if the cluster then survives the loss of any site, or if no margin falls.
//
// So three voters at one site do not gain two at a second site: the first site would stay critical,
// and while one of its nodes restarts, the second would be critical too. Nor do 2 + 1 voters become
// 4 + 1, from which no single move of a vote leads back to three sites.
func mayPromoteBoth(nodes []Node, first, second string) bool {
	sites, after := sitesOf(nodes), Change{Promote: []string{first, second}}.apply(nodes)
	voterSites := sitesOf(slices.DeleteFunc(slices.Clone(after), func(n Node) bool { return !n.IsVoter }))
	switch {
	case countVoters(nodes) == 1: // A lone voter tolerates no failure, and three voters have at most one critical site.
		return true
	case len(sites) > 1 && slices.ContainsFunc(nodes, Node.isDownVoter): // The site of that voter may not be known.
		return false
	case countCritical(after) == 0:
		return true
	case len(voterSites) == 1: // The cluster is at one site, and gains tolerance of failed nodes.
		return true
	case slices.Contains(voterSites, ""): // The margins are not known, as while the nodes get their sites one by one.
		return false
	}
	return !slices.ContainsFunc(sites, func(site string) bool { return margin(after, site) < margin(nodes, site) })
}

// costOf ranks the promotions of the named nodes. It prefers the fewest critical sites at the end,
// then the fewest after the first promotion, because Raft adds one voter at a time, and then the
// largest margins.
func costOf(nodes []Node, names []string) []int {
	between, after := Change{Promote: names[:1]}.apply(nodes), Change{Promote: names}.apply(nodes)
	margins := 0
	for _, site := range sitesOf(nodes) {
		margins += max(0, margin(after, site))
	}
	return []int{countCritical(after), countCritical(between), -margins}
}

// settle returns the nodes as they are once Plan has no further change.
func settle(nodes []Node, maxVoters int) []Node {
	for c := Plan(nodes, maxVoters, ""); !c.IsZero(); c = Plan(nodes, maxVoters, "") {
		nodes = c.apply(nodes)
	}
	return nodes
}
