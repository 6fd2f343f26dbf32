package service

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/route"
)

// ServeForwarded executes a call that a region has forwarded, and stores the response in c. Package guard must have authorized the
// call, with the result granted. The edge IDs, tickets and sequences in the request are scoped to the region.
func (s *Services) ServeForwarded(ctx context.Context, region *incoming.Caller, granted *fsm.RegionAccess, c *route.Call) (err error) {
	c.KeyChange.Audit, err = s.noteForwardedChange(region, c)
	if err != nil {
		return err
	}
	ctx, err = s.router.AdoptFromRegion(ctx, c, region.Name, granted)
	if err != nil {
		return err
	}
	switch x := c.Request.(type) {
	case *route.ChargeCall:
		var res decide.Result
		res, err = s.decider.DecideForRegion(s.router.TraceContext(ctx, c), x.DecideRequest())
		x.SetResult(res)
	case route.UndoCall:
		var res decide.Result
		res, err = s.decider.UndoForRegion(s.router.TraceContext(ctx, c), x.DecideRequest())
		x.SetResult(res)
	case *route.MessageCall[*tkcoordv1.AcquireRequest, *tkcoordv1.AcquireResponse]:
		if len(region.Name)+1+len(x.In.EdgeId) <= fsm.MaxEdgeIDLen {
			x.In.EdgeId = region.Name + "/" + x.In.EdgeId
		}
		x.In.Ticket = incoming.ScopeTicket(c.Scope(), x.In.Ticket)
		x.Out, err = s.Edges.Acquire(ctx, x.In)
	case *route.MessageCall[*tkcoordv1.ReleaseTicketRequest, *tkcoordv1.ReleaseTicketResponse]:
		x.In.Ticket = incoming.ScopeTicket(c.Scope(), x.In.Ticket)
		x.Out, err = s.Edges.ReleaseTicket(ctx, x.In)
	case *route.MessageCall[*tkcoordv1.EndSequenceRequest, *tkcoordv1.EndSequenceResponse]:
		x.In.SequenceId = incoming.ScopeSequence(incoming.RegionScope(region.Name, nil), x.In.SequenceId)
		x.Out, err = s.Edges.endSequence(ctx, x.In)
	default:
		err = x.(route.Message).ExecuteForRegion(ctx, s.router)
	}
	return err
}

// noteForwardedChange returns this cluster's own audit note for a call of a region, or nil if the call changes no keys or is a
// pause. It takes only the name of the caller from the note that the region has sent.
func (s *Services) noteForwardedChange(region *incoming.Caller, c *route.Call) (note *fsm.AuditNote, _ error) {
	if !c.ChangesKeys() || c.Method() == tkcoordv1.Keys_PauseKey_FullMethodName {
		return note, nil
	}
	change, err := describeKeyCall(c.Request.Value().(proto.Message))
	if err != nil {
		return nil, err
	}
	note = new(s.audit.noteOf(*region, change))
	if claimed := c.KeyChange.Audit; claimed != nil && claimed.Who != "" {
		note.Who = wire.SanitizeNoteText(region.Name + "/" + claimed.Who)
	}
	return note, nil
}
