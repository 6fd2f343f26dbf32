package jsonv1

import "github.com/tkcoord/tkcoord/api/tkcoordv1"

// A ReservationPage is one page of a list of reservations.
type ReservationPage struct {
	Reservations  []ReservationStatus `json:"reservations" doc:"The reservations, oldest first."`
	NextPageToken string              `json:"next_page_token,omitempty" doc:"It is absent on the last page."`
}

// A ReservationStatus describes a reservation that is neither settled nor canceled.
type ReservationStatus struct {
	ID          string     `json:"id" doc:"Names the reservation in its cancellation."`
	Caller      string     `json:"caller,omitempty" doc:"The caller that has made the reservation, if it has an identity."`
	ExpiresAtMs int64      `json:"expires_at_ms" doc:"When the reservation expires or has expired."`
	Expired     bool       `json:"expired" doc:"True if the estimates were charged, and can still be corrected."`
	Estimates   []Estimate `json:"estimates" doc:"The parts that the request selects. The reservation may have others."`
}

// An Estimate is a part of a reservation that is not final.
type Estimate struct {
	Subject
	Cost int64 `json:"cost" doc:"The estimated units."`
}

// ReservationPageOf converts res.
func ReservationPageOf(res *tkcoordv1.ListReservationsResponse) ReservationPage {
	page := ReservationPage{Reservations: make([]ReservationStatus, len(res.Reservations)), NextPageToken: res.NextPageToken}
	for i, r := range res.Reservations {
		s := ReservationStatus{ID: r.Id, Caller: r.Caller, ExpiresAtMs: r.ExpiresAtMs, Expired: r.Expired}
		for _, x := range r.Estimates {
			s.Estimates = append(s.Estimates, Estimate{Subject{Policy: x.Policy, Key: x.Key}, x.Cost})
		}
		page.Reservations[i] = s
	}
	return page
}
