// Package federation makes a cluster a region of another one. Its leader asks the parent for credits and
// shares, as an edge asks its cluster, and puts the answers into the region's log.
//
// The rules that keep the limit are in package fsm, and three are here: the leader reads its clock before it
// sends a question, it reports only totals that its log has, and it believes only a possible answer to
// its newest question. All else in this package decides how much to ask for and when, and is
// forgotten at an election. docs/regions.md is for operators, and docs/decisions/regions.md gives the reasons.
//
// A Leader is that work for one term, in steps, without goroutines or a clock. An Agent runs it in a node.
package federation
