package route

import (
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A turn is good only for a short time, so a node that has forwarded a charge must know when the charge was decided. If a link or this
// node stalls, several replies arrive together, and their callers must not all proceed at once.

// maxClockLag is by how much the wall clock of this node may be behind that of the replying node, and still be compared with it.
const maxClockLag = 25 * time.Millisecond

// replyTiming says how old the decision in the reply to a forwarded charge was when that reply arrived.
type replyTiming struct {
	// arrivedAt is when the reply arrived, and age is the time from the decision until the reply was sent.
	arrivedAt time.Time
	age       time.Duration
	// onLink is the time that the call and its reply together have spent between the two nodes.
	onLink time.Duration
	// byWallClocks is the reply's part of onLink if the wall clocks of the two nodes agree.
	byWallClocks time.Duration
}

// measureReply returns the timing of a reply that has just arrived, and whose call was sent at sentAt.
func measureReply(w *tkcoordv1.Reply, sentAt time.Time) replyTiming {
	now := time.Now()
	return replyTiming{
		arrivedAt: now, age: time.Duration(w.AgeNs),
		onLink: now.Sub(sentAt) - time.Duration(w.HeldNs), byWallClocks: now.Sub(time.UnixMicro(w.RepliedAtUs)),
	}
}

// decidedAt returns the value of decide.Turn.DecidedAt. transit is the usual round-trip time to the parent, or 0 within a cluster.
// That time delays all turns alike, so it does not make the decision older.
func (t *replyTiming) decidedAt(transit time.Duration) time.Time {
	delay := t.onLink - transit
	// A delay of the call does not make the decision older, but only the wall clocks can tell it from a delay of the reply.
	// If the reply seems to have arrived well before it was sent, the clocks disagree too much, and the whole delay counts.
	if t.byWallClocks >= -maxClockLag {
		delay = min(delay, t.byWallClocks-transit/2)
	}
	return t.arrivedAt.Add(-t.age - max(0, delay))
}
