package wire

import (
	"fmt"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
)

// AcquireCommand converts and validates a request of Edge.Acquire to cluster c.
func AcquireCommand(req *tkcoordv1.AcquireRequest, c Cluster) (fsm.Acquire, error) {
	id, err := ticketFromProto(c, req.ClusterId, req.Ticket)
	if err != nil {
		return fsm.Acquire{}, err
	}
	cmd := fsm.Acquire{
		Policy: req.Policy, Key: escrow.StoredKey(req.Key, req.Shortened), Ticket: id, N: req.N, Token: req.Token,
		TTL: clock.Millis(req.TtlMs), Wait: req.Wait, Holder: req.EdgeId,
	}
	return cmd, cmd.Validate()
}

// AcquireResponse converts the result of an [fsm.Acquire].
func AcquireResponse(req *tkcoordv1.AcquireRequest, r *fsm.Result, c Cluster) *tkcoordv1.AcquireResponse {
	return &tkcoordv1.AcquireResponse{
		Token: r.Permit.Token, TtlMs: int64(r.Permit.TTL), Ahead: r.Permit.Ahead, Holder: r.Permit.Holder, Blocked: r.Permit.Blocked,
		Revoked: r.Permit.Revoked, ClusterId: c.ID, Seq: req.Seq, DriftPpm: uint32(c.Rates.Drift), SlewPpm: uint32(c.Rates.Slew),
	}
}

// ReleaseTicketCommand converts a request of Edge.ReleaseTicket to cluster c.
func ReleaseTicketCommand(req *tkcoordv1.ReleaseTicketRequest, c Cluster) (fsm.ReleaseTicket, error) {
	id, err := ticketFromProto(c, req.ClusterId, req.Ticket)
	return fsm.ReleaseTicket{Ticket: id}, err
}

// RenewTicketsCommand converts and validates a node's renewal of its waiting tickets in cluster c.
func RenewTicketsCommand(req *tkcoordv1.RenewTicketsRequest, c Cluster) (*fsm.RenewTickets, error) {
	cmd := &fsm.RenewTickets{Tickets: make([]fsm.TicketRenewal, len(req.Tickets))}
	for i, x := range req.Tickets {
		id, err := ticketFromProto(c, "", x.GetTicket())
		if err != nil {
			return nil, err
		}
		cmd.Tickets[i] = fsm.TicketRenewal{Ticket: id, TTL: clock.Millis(x.GetTtlMs())}
	}
	return cmd, cmd.Validate()
}

func ticketFromProto(c Cluster, clusterID string, ticket []byte) (id fsm.TicketID, err error) {
	if err := c.CheckID(clusterID); err != nil {
		return id, err
	}
	if len(ticket) != len(id) {
		return id, &fsm.FieldError{
			Field: "ticket",
			Value: fmt.Sprintf("%d bytes", len(ticket)),
			Want:  fmt.Sprintf("%d random ones", len(id)),
		}
	}
	return fsm.TicketID(ticket), nil
}
