package route

import (
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A turn is good only for a short time, so a node that has forwarded a charge must know when the charge was decided. If a link or this
// node stalls, several replies arrive together, and their callers must not all proceed at once.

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

// decidedAt returns the value of decide.Turn.DecidedAt. transit is the usual round-trip time of the link. It delays all turns alike,
// so only the time by which the reply has taken longer than usual makes the decision older.
func (t *replyTiming) decidedAt(transit time.Duration) time.Time {
	delay := t.onLink - transit
	// The wall clocks can only show that it was the call that was delayed. If they disagree, the whole delay counts.
	if mayAgree := t.byWallClocks >= 0; mayAgree {
		delay = min(delay, t.byWallClocks-transit/2)
	}
	return t.arrivedAt.Add(-t.age - max(0, delay))
}
