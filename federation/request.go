package federation

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
)

// A Request is one request of a region to its parent.
type Request struct {
	fsm.RegionExchange
	// Parent is the id of the parent cluster, or "" if this cluster has not joined a parent yet.
	Parent string
	// Term is the Raft term of the leader that sends the request.
	Term uint64
	// SentAt is the region's cluster clock, which the leader read before it sent the request.
	SentAt clock.Millis
	// mirroredVersion is the version of the parent's policies that the region had copied by then.
	mirroredVersion uint64
}

// termBits is the number of high bits of a sequence number that hold the Raft term. They make the
// sequence numbers of a new leader larger than all that its predecessors used.
const termBits = 24

// NewRequest returns an empty request from the region with the given name and state. Its sequence
// number is larger than after.
func NewRequest(name string, m *fsm.Machine, term, after uint64, now clock.Millis) *Request {
	p, position := m.Parent(), m.Position()
	return &Request{Parent: p.Owner, Term: term, SentAt: now, mirroredVersion: p.MirroredVersion, RegionExchange: fsm.RegionExchange{
		ClusterID: m.ClusterID(), OwnGeneration: m.Generation(), AcceptedBy: position.AcceptedBy, Draining: position.Draining,
		FallbackUse: m.LatestFallbackUse(),
		Exchange: fsm.Exchange{
			EdgeID:      name,
			Incarnation: p.Incarnation,
			Session:     p.Session,
			Generation:  p.Generation,
			Seq:         max(after, p.Seq, term<<(64-termBits)) + 1,
		},
	}}
}

// ErrTotalsMismatch means that the parent has rejected the totals that the region reported: they
// exceed the region's grant, are lower than earlier totals, or are for a window that has not begun
// at the parent. The region must start a new session.
var ErrTotalsMismatch = errors.New("the parent's totals differ from those of this region")

// ValidateReply validates the reply r to this request, and returns the command that applies it to the
// region's state. The argument to is the holder that the reply is addressed to. Errors wrap
// ErrTotalsMismatch, escrow.ErrOtherOwner or escrow.ErrUnexpectedResponse.
func (q *Request) ValidateReply(to escrow.Holder, r *fsm.Result) (*fsm.ParentReply, error) {
	asked := escrow.Holder{Owner: q.Parent, Generation: q.Generation, Incarnation: q.Incarnation, Session: q.Session, Seq: q.Seq}
	if err := asked.Apply(to); err != nil {
		return nil, err
	}
	if r.Err != nil {
		return nil, fmt.Errorf("%w: %w", escrow.ErrUnexpectedResponse, r.Err)
	}
	root := &r.ParentStatus.Root
	answersAll := len(r.Leases) == len(q.Leases) && len(r.Shares) == len(q.ConcurrencyReports)
	isValidSample := root.Latest >= root.RootStamp && root.SteppedAt <= root.RootStamp && root.ID != ""
	hasSample := root.Latest != 0
	if !answersAll || (hasSample && !isValidSample) {
		return nil, fmt.Errorf("%w: it has %d lease responses, %d shares and the clock %+v",
			escrow.ErrUnexpectedResponse, len(r.Leases), len(r.Shares), *root)
	}
	reply := &fsm.ParentReply{Term: q.Term, SentAt: q.SentAt, To: to, ParentStatus: *r.ParentStatus}
	if hasSample {
		if err := errors.Join(q.addGrants(reply, r.Leases), q.addShares(reply, r.Shares)); err != nil {
			return nil, err
		}
	}
	if err := reply.Validate(); err != nil {
		return nil, fmt.Errorf("%w: %w", escrow.ErrUnexpectedResponse, err)
	}
	return reply, nil
}

// addGrants validates the parent's responses to the lease requests, and adds them to reply as
// grants. It skips a response that is an error, unless the error rejects the region's totals: then
// it fails with ErrTotalsMismatch.
func (q *Request) addGrants(reply *fsm.ParentReply, responses []fsm.LeaseResponse) error {
	for i := range responses {
		req, a := &q.Leases[i], &responses[i]
		report := escrow.Report{Window: req.Window, Used: req.Used, Returned: req.Returned}
		response := escrow.LeaseResponse{
			Window:  a.Window,
			Now:     max(reply.Root.Latest, a.RootClock),
			Granted: a.Granted,
			TTL:     a.TTL,
			Limit:   a.Limit,
			Left:    a.Left,
		}
		var refill region.Refill
		if a.ReportWithin > 0 {
			// The window of pending units is on the parent's own clock, which the region does not
			// follow.
			refill = region.Refill{RefillTime: max(1, a.Length), ResetAfter: a.ResetAfter, ReportWithin: a.ReportWithin}
			response.Now = a.Window.Start
		}
		switch {
		case errors.Is(a.Err, fsm.ErrFutureWindow) && reply.PolicyVersion != q.mirroredVersion:
			continue // The policy may have changed between a strategy with fixed windows and one without.
		case errors.Is(a.Err, escrow.ErrOverspent), errors.Is(a.Err, escrow.ErrBackwards), errors.Is(a.Err, fsm.ErrFutureWindow):
			return fmt.Errorf("%w: policy %q: %w", ErrTotalsMismatch, req.Policy, a.Err)
		case a.Err != nil:
			continue
		case a.Granted == 0 && !report.Precedes(a.Window):
			continue // The window is a recovery hold that the root has resumed, or has begun together with the reported window.
		case !response.ValidFor(report):
			return fmt.Errorf("%w: %+v is not a valid lease response", escrow.ErrUnexpectedResponse, response)
		}
		obtainable := a.Remaining
		if a.Window.Start == req.Window {
			obtainable = min(obtainable+req.Used, escrow.MaxCredits)
		}
		reply.Grants = append(reply.Grants, region.Grant{
			Policy: req.Policy, Key: req.Key, Window: a.Window, Granted: a.Granted, TTL: a.TTL,
			Upstream: region.Upstream{
				Limit: a.Limit, ParentLeft: a.Left, Obtainable: obtainable,
				TenantFairShare: a.TenantFairShare, Headroom: a.Headroom, AllHolders: a.Outlook, Refill: refill,
			},
		})
	}
	return nil
}

// addShares validates the parent's responses to the concurrency reports, and adds them to reply as
// shares. It skips errors, and the responses to reports that give up a share.
func (q *Request) addShares(reply *fsm.ParentReply, shares []fsm.ShareResponse) error {
	for i := range shares {
		switch u, s := &q.ConcurrencyReports[i], &shares[i]; {
		case s.Err != nil || u.Leave:
		case s.Holder != reply.To.Session || s.Generation < max(1, u.Applied) || s.Share.Share > concurrency.MaxMaxLimit:
			return fmt.Errorf("%w: %+v is not a valid share", escrow.ErrUnexpectedResponse, s.Share)
		default:
			p := fsm.ShareGrant{Policy: u.Policy, Key: u.Key, Share: s.Share}
			// These sums depend on what other holders have reported. They are capped, so that
			// another holder cannot make this reply invalid.
			p.Others, p.Holders = min(p.Others, share.MaxShare), min(p.Holders, share.MaxShare)
			reply.Shares = append(reply.Shares, p)
		}
	}
	return nil
}
