// Package placement has the rules about the sites of a cluster's voters, as pure functions.
//
// A cluster survives the loss of a site if the healthy voters at the other sites are a quorum. A
// site whose loss it does not survive is critical. [Assess] applies that rule for operators, and
// [Plan] applies it to choose the voters.
package placement

import "slices"

// A Node is a member of a cluster.
type Node struct {
	Name string
	// Site is the node's --site. It is empty if the node has none, or if its site is not known.
	Site    string
	IsVoter bool
	// IsDown is true if the node cannot be counted on, because it is unreachable or lags.
	IsDown bool
	// IsReplaced is true if the node is down because it has lost its disk, and has already rejoined as a new server.
	IsReplaced bool
	// NeverVotes is true if the node was started with --non-voter.
	NeverVotes bool
}

// IsCandidate reports whether the node is a non-voter that could become a voter now.
func (n Node) IsCandidate() bool { return !n.IsVoter && !n.IsDown && !n.NeverVotes }

func (n Node) isVoter() bool        { return n.IsVoter }
func (n Node) isDownVoter() bool    { return n.IsVoter && n.IsDown }
func (n Node) isHealthyVoter() bool { return n.IsVoter && !n.IsDown }

// isOutside reports whether the node is known to be at another site than the given one.
func (n Node) isOutside(site string) bool { return n.Site != "" && n.Site != site }

// margin returns how many more voters may fail after the loss of a site. It is negative if the
// site is critical. A voter without a site may be anywhere, so it counts as lost with every site.
func margin(nodes []Node, site string) int {
	remaining := namesOf(nodes, func(n Node) bool { return n.isHealthyVoter() && n.isOutside(site) })
	return len(remaining) - quorum(nodes)
}

func countVoters(nodes []Node) int { return len(namesOf(nodes, Node.isVoter)) }
func quorum(nodes []Node) int      { return countVoters(nodes)/2 + 1 }

// countCritical returns the number of critical sites.
func countCritical(nodes []Node) int {
	return len(slices.DeleteFunc(sitesOf(nodes), func(site string) bool { return margin(nodes, site) >= 0 }))
}

// sitesOf returns the sorted sites of the nodes. They include "" if a node has no site.
func sitesOf(nodes []Node) (sites []string) {
	for _, n := range nodes {
		sites = append(sites, n.Site)
	}
	slices.Sort(sites)
	return slices.Compact(sites)
}

// namesOf returns the sorted names of the nodes that match.
func namesOf(nodes []Node, matches func(Node) bool) (names []string) {
	for _, n := range nodes {
		if matches(n) {
			names = append(names, n.Name)
		}
	}
	slices.Sort(names)
	return names
}
