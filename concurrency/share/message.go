package share

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Generation numbers the changes of shares. One counter serves all ceilings of an owner, so
// that no generation is ever used twice, not even after a holder or a ceiling was forgotten.
// 0 comes before the first.
type Generation uint64

// A Use is what a holder reports about one ceiling.
type Use struct {
	// Seq orders the reports of a holder: later ones have higher numbers. From 1.
	Seq uint64
	// Applied is the newest generation that was in force at the holder when it read InUse.
	Applied Generation
	// InUse is the number of requests in flight, at least 0. It may be more than the share
	// for a while after that was lowered.
	InUse int64
	// Want is how many requests the holder would have in flight if it could, see Demand.
	// Less than InUse counts as InUse, and more than MaxShare as that.
	Want int64
	// Leave says that the holder has stopped, with nothing in use, see Holding.Leave.
	Leave bool
	// Queues says that the holder takes slots for its requests, and wants no share. It still
	// counts as a holder.
	Queues bool
	// Lends says that the holder is a region. Its InUse is what it has given out, needed or not, so
	// its Want may be less.
	Lends bool

	// The ceiling only keeps these for its owner.
	Name     string // of the holder
	Estimate int64  // its own estimate of the limit, 0 for none
	Waiting  int64  // requests that wait at the holder
}

// A Share is what the owner tells a holder, in an answer or in a push.
type Share struct {
	Holder     escrow.HolderID // whom it is for
	Generation Generation      // of the change that made the share what it is
	Share      int64           // requests that the holder may have in flight
	// Recalls says that the owner waits for a report that this generation is applied, or
	// that no more than the share is in use.
	Recalls bool
	// TTL is for how long the holder may go on, on the owner's clock, counted from when it
	// sent the report that this answers. 0 in a push, which prolongs nothing.
	TTL clock.Millis
	// Ceiling and Holders tell how much is shared among how many, for information.
	Ceiling, Holders int64
	// Others is about how many requests all others have in flight, see Ceiling.Busy.
	Others int64
}
