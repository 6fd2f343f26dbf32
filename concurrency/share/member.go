package share

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Member is a Pool's record of one holder. It is exported for snapshots. All instants are on the
// owner's clock.
type Member struct {
	Holder escrow.HolderID
	// Generation is the generation of the latest change of Share, or the one assigned at the first
	// report.
	Generation Generation
	// Share is the holder's current share. The holder may not have received it yet.
	Share int64
	// High is the highest share that the holder may still apply. It is at least Share.
	High int64
	// InUse is the in-flight count in the holder's latest report.
	InUse int64
	// Want is the demand in the holder's latest report.
	Want int64
	// Spare is the part of Want that the holder did not need at the time of that report.
	Spare int64
	// Seq is the sequence number of the holder's latest report.
	Seq uint64
	// ExpiresAt is when the pool removes the holder unless the holder reports again.
	ExpiresAt clock.Millis
	// TurnSince is when Share last changed from or to zero. It decides whose turn it is when the
	// limit is too low to give each holder one unit.
	TurnSince clock.Millis
	// OverSince is when MaxInFlight began to exceed Share, or 0 if it does not exceed it.
	OverSince clock.Millis

	// Name is copied from the holder's first Report, and the other three fields from its latest.
	Name              string
	Estimate, Waiting int64
	UsesSlots         bool
}

// MaxInFlight returns how many requests the holder may have in flight until it reports again.
func (m *Member) MaxInFlight() int64 { return max(m.High, m.InUse) }

// busy estimates the holder's recent peak number of requests in flight.
func (m *Member) busy() int64 { return min(m.Want, m.MaxInFlight()) }

// wants returns how large a share the holder would like.
func (m *Member) wants() int64 {
	if m.UsesSlots {
		return 0
	}
	return m.Want
}

// Need returns how large a share the holder needed at the time of its latest report.
func (m *Member) Need() int64 { return max(0, m.wants()-m.Spare) }

// demand returns the holder's claim on the limit: its need if the limit is scarce, and otherwise all
// that it wants.
func (m *Member) demand(scarce bool) int64 {
	if scarce {
		return m.Need()
	}
	return m.wants()
}

// ShareOf returns the message that sends member m its share. ttl is 0 for a push.
func (c *Pool) ShareOf(m *Member, ttl clock.Millis) Share {
	return Share{
		Holder: m.Holder, Generation: m.Generation, Share: m.Share, Recalls: m.MaxInFlight() > m.Share, TTL: ttl,
		Limit: c.Limit, Holders: int64(len(c.members)), Others: c.Busy() - m.busy(),
	}
}
