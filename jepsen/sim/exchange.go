package sim

import (
	"errors"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	sdk "github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
)

// An exchange is a request of an edge that is in flight.
type exchange struct {
	req      *tkcoordv1.ExchangeRequest
	sentAt   clock.Nanos   // sentAt is the edge's clock before the request was sent.
	began    time.Duration // began is the real time of sentAt.
	accounts []*account    // accounts has one element for each ask of req.
}

// errUnanswered is what the SDK sees of a timeout, and of a node that does not lead.
var errUnanswered = errors.New("no leader answered")

// send carries a request to the target node and its outcome back. The network may lose or repeat both.
func (e *edge) send(req *tkcoordv1.ExchangeRequest) {
	w, life, to := e.w, e.life, e.w.nodes[e.target]
	bit := uint8(1) << to.id
	x, c := &exchange{req: req, sentAt: w.reading(&e.mono), began: w.now}, &call{edge: e, request: req}
	for _, ask := range req.LeaseRequests {
		a := e.account(ask.Policy, ask.Key)
		x.accounts, c.budgets = append(x.accounts, a), append(c.budgets, a.id)
	}
	c.reply = func(n *node, o outcome) {
		hint := n.leader
		w.send(e.cut&bit != 0, func() {
			e.run(life, func() { e.receive(x, &o, hint) })
		})
	}
	e.inFlight = x
	w.send(e.cut&bit != 0, func() {
		to.run(to.life, func() { to.serveExchange(req, c) })
	})
	e.after(w.cfg.timeout, func() { e.receive(x, &outcome{unknown: true}, -1) })
}

// serveExchange converts a request to a command, as the gRPC server does, and proposes it.
func (n *node) serveExchange(req *tkcoordv1.ExchangeRequest, c *call) {
	cmd, err := wire.ExchangeCommand(req, n.cluster())
	switch {
	case err != nil:
		c.complete(n, outcome{Result: fsm.Result{Err: err}})
	case len(cmd.Leases) != len(req.LeaseRequests):
		n.w.fail("%s asks for something that is out of range: %v", req.EdgeId, req.LeaseRequests)
	default:
		c.command = fsm.Encode(cmd)
		n.propose(c)
	}
}

// cluster returns what the node's responses say about its cluster.
func (n *node) cluster() wire.Cluster {
	m := n.machine
	return wire.Cluster{ID: m.ClusterID(), Recovery: m.Recovery(), PolicyVersion: m.PolicyVersion(), Rates: m.Rates()}
}

// receive hands the outcome of the exchange in flight to the SDK. It drops late and repeated outcomes,
// as gRPC does. hint is the leader that the responding node knows, or -1.
func (e *edge) receive(x *exchange, o *outcome, hint int) {
	if e.inFlight != x {
		return
	}
	e.inFlight = nil
	w := e.w
	if o.refused || o.unknown || o.Err != nil || w.now-x.began > promptly {
		e.troubledAt = max(e.troubledAt, w.now)
	}
	_, recovered := errors.AsType[*fsm.GenerationError](o.Err)
	switch {
	case o.refused || o.unknown:
		e.fails++
		e.target = hint
		if hint < 0 || e.fails > 2 {
			e.target = w.rnd.IntN(replicas)
		}
		_ = e.steps.Complete(x.sentAt, nil, errUnanswered) // It returns the error that it is given.
	case recovered || errors.Is(o.Err, fsm.ErrSession) || errors.Is(o.Err, fsm.ErrReplaced):
		w.record("session", e.id, int64(x.req.Session), int64(o.index), int64(x.req.Generation))
		_ = e.steps.Complete(x.sentAt, nil, wire.MachineErrors.Status(o.Err, ""))
		if errors.Is(e.sdk.Err(), sdk.ErrReplaced) {
			e.replacedUntil = e.mono.when(e.steps.Holder().ReclaimedAt + escrow.ReclaimInterval)
		}
	case o.Err != nil:
		w.fail("edge %d: an honest exchange was refused: %v", e.id, o.Err)
	default:
		e.receiveResponse(x, o)
	}
	e.step()
}

// receiveResponse hands the response to an exchange that was applied to the SDK.
func (e *edge) receiveResponse(x *exchange, o *outcome) {
	w := e.w
	possible := w.checkResponses(e, x, o)
	res := wire.ExchangeResponse(x.req, wire.Applied{Result: &o.Result, Index: o.index, Now: o.now}, o.cluster)
	if w.opt.Disabled.NoMargin {
		res.DriftPpm, res.SlewPpm = 0, 0
	}
	if w.opt.Disabled.ReadAfterReply {
		x.sentAt = w.reading(&e.mono)
	}
	w.record("answer", e.id, int64(o.index), int64(o.Session), int64(len(o.Leases)))
	if err := e.steps.Complete(x.sentAt, res, nil); err != nil {
		e.troubledAt = max(e.troubledAt, w.now)
		if possible {
			w.fail("edge %d: an honest response was rejected: %v", e.id, err)
		}
		return
	}
	e.fails, e.lastReplyAt = 0, w.now
	w.res.Exchanges++
	for _, a := range x.accounts {
		a.replyIndex = o.index
		if h, deadline := e.steps.Lease(a.policy, a.key); h.Unspent() > 0 && w.rnd.IntN(4) == 0 {
			e.requestNearDeadline(a, deadline)
		}
	}
}
