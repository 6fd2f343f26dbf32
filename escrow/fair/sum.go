package fair

import "github.com/tkcoord/tkcoord/escrow"

// A WeightSum adds up the weights of accounts, so that a report can show shares without building an
// Allocator.
type WeightSum struct {
	Window int64 // the number of the current window

	active      uint64
	pastWeights [expectedWindows]uint64
}

// Includes reports whether the tenant has made a request in the current window or is expected in
// it.
func (s *WeightSum) Includes(a *Account) bool {
	return s.Window-a.Window <= expectedWindows
}

// Add adds the account's weight if Includes(a) is true.
func (s *WeightSum) Add(a *Account) {
	switch ago := s.Window - a.Window; {
	case !s.Includes(a):
	case ago == 0:
		s.active += uint64(a.Weight)
	default:
		s.pastWeights[ago-1] += uint64(a.Weight)
	}
}

// ShareOf returns the part of limit that the account's weight guarantees it.
func (s *WeightSum) ShareOf(a *Account, limit escrow.Credits) escrow.Credits {
	return escrow.Credits(mulDiv(uint64(limit), uint64(a.Weight), max(1, s.active+expectedWeight(&s.pastWeights))))
}

// HeldBack returns the number of credits held back for expected tenants.
func (s *WeightSum) HeldBack(q *Request) escrow.Credits {
	e := expectedWeight(&s.pastWeights)
	return heldBack(e, s.active+e, q)
}
