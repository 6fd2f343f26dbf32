// Package decide takes a request from the node that has received it to its decision. Every front
// end converts what it receives to a [Request], which is an [fsm.Charge] with its caller, passes it
// to [Decider.Decide], and converts the [Result]. The fields of the Request say what its front end
// permits, and nothing else in this package depends on the front end.
//
// # The path of a request
//
// A request stops at the first of these stages that can answer it:
//
//	spendCredits       the node's leased credits cover all parts
//	denialCache        the owner has denied the same request within the last second
//	askOwner           chooses the cluster: this one or, in a region, the root
//	  askLog           proposes the charge in this cluster, and waits for a recall or the request's turn
//	  askRoot          forwards the charge to the parent
//	answerUndecided    nobody has decided, so shadow mode or the fail mode answers
//
// In fsm.ModeEach, the first two stages take each part by itself. [Decider.DecideForRegion] begins at
// askOwner, and has no last stage.
//
// Some requests cannot be decided in one place: their policies belong to two clusters, some of
// their costs have already been incurred, or their parts in shadow mode could delay or fail the
// others. As soon as a stage finds that out, Decider.split sends groups of their parts along the same
// path, and joins the results.
//
// The package reaches the node only through the interfaces in [Config]. Package route implements them
// with Raft, the relay to the leader and the link to the parent, and package nodelease implements
// [Credits].
//
// An edge process has a Decider too, whose interfaces package upstream implements. It takes the first two
// stages and the last one itself. In place of askOwner, it sends the request to a node.
//
// # Outcomes
//
// A denial is a Result. An error means that the request was not decided, and keeps the distinction
// that [Cluster] makes between a request that has had no effect and one whose outcome is unknown.
//
// # Reading order
//
//  1. request.go defines a request and its result, and config.go what the package needs from its node.
//  2. decide.go has the sequence of stages, and record.go reports its results to the metrics.
//     locality.go counts the requests that a region decides itself.
//  3. credits.go and denialcache.go answer at the node.
//  4. owner.go asks the clusters, and home.go has the steps for keys that are at home in a region.
//     incurred.go has the steps that only incurred costs take, and wait.go those of a request that waits for its turn.
//  5. split.go divides a request.
//  6. undecided.go answers when nobody can decide.
//  7. batch.go lets the items of a batch share their first attempt.
//  8. undo.go gives back what a request was charged.
//  9. edge.go has the steps that differ in an edge process.
//
// This package is not a stable API.
package decide
