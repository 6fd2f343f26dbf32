package wire

import (
	"cmp"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
)

// ReservationQueryFromProto converts a request for a page of reservations.
func ReservationQueryFromProto(req *tkcoordv1.ListReservationsRequest) fsm.ReservationQuery {
	q := fsm.ReservationQuery{Policy: req.Policy, After: req.PageToken, PageSize: int(cmp.Or(req.PageSize, defaultKeyPage))}
	if req.Key != nil {
		q.Key = new(escrow.StoredKey(*req.Key, req.Shortened))
	}
	return q
}

// ListReservationsResponse converts the result of View.ListReservations. It shortens a page that is too large.
func ListReservationsResponse(page []fsm.ReservationStatus, more bool) *tkcoordv1.ListReservationsResponse {
	res, size := &tkcoordv1.ListReservationsResponse{}, 0
	for i := 0; i < len(page) && size < maxKeyPageBytes; i++ {
		s := &page[i]
		w := &tkcoordv1.ReservationStatus{Id: s.ID, ExpiresAtMs: int64(s.ExpiresAt), Expired: s.Expired}
		if s.Caller != "" {
			w.Caller = strings.ToValidUTF8(s.Caller.String(), "\uFFFD")
		}
		for _, x := range s.Estimates {
			key := strings.ToValidUTF8(x.Key, "\uFFFD")
			w.Estimates = append(w.Estimates, &tkcoordv1.ReservationEstimate{Policy: x.Policy, Key: key, Cost: x.Cost})
		}
		res.Reservations, size = append(res.Reservations, w), size+proto.Size(w)
	}
	if n := len(res.Reservations); more || n < len(page) {
		res.NextPageToken = page[n-1].ID
	}
	return res
}
