package share

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Member is what a Ceiling knows of one holder. It is exported to be stored.
type Member struct {
	Holder     escrow.HolderID
	Generation Generation // of the newest change of Share, or of the first report
	Share      int64      // that the holder has been told, or will be
	High       int64      // highest share that the holder may still come to apply, at least Share
	InUse      int64      // by its newest report
	Want       int64      // by its newest report
	Seq        uint64     // of its newest report
	End        clock.Millis
	// Since is when it last got a share after it had none, or lost all of its share. It
	// decides whose turn it is when there is not one request for each.
	Since clock.Millis
	// Over is since when it has held more than its share, 0 if it does not.
	Over clock.Millis

	// As in its newest Use.
	Name              string
	Estimate, Waiting int64
	Queues            bool
}

// Hold returns how many requests the holder may have in flight until it reports again.
func (m *Member) Hold() int64 { return max(m.High, m.InUse) }

// busy returns about how many requests the holder had in flight at most of late.
func (m *Member) busy() int64 { return min(m.Want, m.Hold()) }

// wants returns how large a share the holder would like.
func (m *Member) wants() int64 {
	if m.Queues {
		return 0
	}
	return m.Want
}

// Told returns what a member is told of its share. ttl is 0 for a push.
func (c *Ceiling) Told(m *Member, ttl clock.Millis) Share {
	return Share{
		Holder: m.Holder, Generation: m.Generation, Share: m.Share, Recalls: m.Hold() > m.Share, TTL: ttl,
		Ceiling: c.Limit, Holders: int64(len(c.members)), Others: c.Busy() - m.busy(),
	}
}
