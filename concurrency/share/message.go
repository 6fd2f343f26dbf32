package share

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Generation numbers the changes of shares. All pools of an owner use one counter, so a
// generation is never reused, even after a holder or a pool was removed. The first generation is 1.
type Generation uint64

// A Report is a holder's message to the owner about one concurrency limit.
type Report struct {
	// Seq orders a holder's reports. It starts at 1, and later reports have higher numbers.
	Seq uint64
	// Applied is the newest generation that the holder had applied when it read InUse.
	Applied Generation
	// InUse is the number of requests in flight, at least 0. It can exceed the share for a while
	// after the share was lowered.
	InUse int64
	// Want is how many requests the holder would have in flight without a limit; see Demand. The
	// owner caps it at MaxShare and, unless IsRegion is set, raises it to InUse.
	Want int64
	// Spare is the part of Want that no request in flight or waiting needs now. The owner grants it
	// only while the limit covers the Want of every holder.
	Spare int64
	// Leave is true if the holder has stopped and has nothing in flight; see Holding.Leave.
	Leave bool
	// UsesSlots is true if the holder acquires a slot for each request and wants no share. It still
	// counts as a holder.
	UsesSlots bool
	// IsRegion is true if the holder is a region. A region's InUse is the capacity that it has
	// granted, whether needed or not, so its Want may be lower than its InUse.
	IsRegion bool

	// The pool stores the following fields for its owner and does not interpret them.
	Name     string // the holder's name
	Estimate int64  // the holder's own estimate of the limit, or 0 for none
	Waiting  int64  // the number of requests waiting at the holder
}

// Need returns the part of Want that is not Spare.
func (u *Report) Need() int64 { return u.Want - u.Spare }

// A Share is the owner's message to a holder, sent as a response or as a push.
type Share struct {
	Holder     escrow.HolderID // the recipient
	Generation Generation      // the generation of the change that set this share
	Share      int64           // requests that the holder may have in flight
	// Recalls is true if the owner is waiting for a report that the holder has applied this
	// generation, or that its in-flight count is within the share.
	Recalls bool
	// TTL is how long the holder may use the share, on the owner's clock, counted from when the
	// holder sent the report being answered. It is 0 in a push, which never extends the deadline.
	TTL clock.Millis
	// Limit is the whole concurrency limit, and Holders is the number of holders that share it.
	// Both are informational.
	Limit, Holders int64
	// Others estimates the requests in flight at all other holders and under slots; see Pool.Busy.
	Others int64
	// Contended is true if the reported needs have recently exceeded the limit. The holder should
	// then report soon after its need has fallen, so that its capacity can go to other holders.
	Contended bool
	// Full is true, only in a response, if the share is below the holder's need because the requests
	// that are in flight or waiting at all holders exceed the limit. The owner pushes a larger share
	// when it has one. The Pool sets neither Contended nor Full; see Pool.Needed.
	Full bool
	// Blocked is true if the key is blocked. The holder then rejects new requests instead of
	// letting them wait, and keeps renewing its share for those in flight. The Pool does not set
	// it; see Pool.Announce.
	Blocked bool
}
