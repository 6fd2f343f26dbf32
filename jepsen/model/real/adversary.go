package real

import (
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/model"
)

// An adversary is a proxy between edges and their cluster. Any network loses,
// delays, repeats and reorders messages; the adversary also answers a request that
// is under way itself: with the newest response that the cluster gave to this edge or
// to another one, with what another cluster says, or with an error that a cluster
// once made. The request may reach the cluster all the same.
//
// The edge accepts what escrow.Holder and escrow.LeaseResponse let it accept, as the SDK
// does, and starts over when it is told that its session has ended.

// Places of lies besides the responses to edges, which have those of the edges.
const (
	otherCluster = maxProcesses + iota
	oldError
)

// Credulous: an edge takes whatever comes for the response to its request.
const Credulous Rule = "credulous"

// forgedResponses appends the responses that the adversary may send to an edge.
func (r *leases) forgedResponses(dst []model.Action, i int) []model.Action {
	if r.left.Forgeries == 0 || len(r.edges[i].requests) == 0 {
		return dst
	}
	for k := range r.edges {
		if r.edges[k].known {
			dst = append(dst, choice{process: i, place: k}.of(lie))
		}
	}
	return append(dst, choice{process: i, place: otherCluster}.of(lie), choice{process: i, place: oldError}.of(lie))
}

// receiveForged has an edge receive a lie.
func (r *leases) receiveForged(i, what int) error {
	e := &r.edges[i]
	q := slices.MaxFunc(e.requests, compareRequests) // what was just asked
	asked := q.Holder
	asked.Owner = "world"
	from := asked
	from.Session = max(1, asked.Session)
	a := escrow.LeaseResponse{Window: r.window, Now: r.window.Start} // nothing was left longer to spend
	switch what {
	case oldError:
		r.startOver(e)
		return nil
	case otherCluster: // which has as much for everybody
		from.Owner, a.Granted = "other", q.Want
		a.Now = r.now - r.now%r.state.policy.length
		a.Window = escrow.Window{Start: a.Now, End: a.Now + r.state.policy.length}
	case i: // to an earlier request
		from.Seq--
		a.Granted = e.allotment.Granted
	default: // incarnations are random numbers
		from.Incarnation += 1000
		a.Granted = r.edges[what].allotment.Granted
	}
	a.TTL = a.Window.TTL(a.Now, r.w.MaxLeaseTTL)
	if r.w.Rule != Credulous && (asked.Apply(from) != nil || !a.ValidFor(q.Report)) {
		return nil
	}
	e.reply(responseMessage{
		session: from.Session,
		window:  a.Window.Start,
		granted: a.Granted,
		until:   r.until(i, q.sent, a.TTL),
		ttl:     a.TTL,
		back:    a.IsRecall(),
	}, choice{})
	return r.receive(i, choice{place: len(e.responses) - 1})
}
