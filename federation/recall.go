package federation

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
)

// A region answers a recall of its parent in three steps. The leader commits the recall, which
// gives up the region's free credits and recalls those of its own holders. The state machine gives
// up each credit that a holder then returns. The leader reports each new returned total to the
// parent, ahead of all other keys. When the region no longer waits for any holder, each report names
// the credits that have not come back as unrecoverable.

// maxReportWait is how many ms a region waits for the reports of its holders before it answers a recall
// of reports. A holder that has crashed must not make the region miss the parent's deadline.
const maxReportWait clock.Millis = 100

// A recallState is the part of a budget that concerns the parent's recalls.
type recallState struct {
	// recalled is true if the parent was recalling the region's credits at the latest review or notice.
	recalled bool
	// reportAt is when the region owes its parent a lease request at the latest, or 0. The request is
	// due earlier once all holders have answered.
	reportAt clock.Millis
	// recalledSeq is the sequence number of the newest request when the parent last recalled credits.
	recalledSeq uint64
}

// HandleRecall handles the parent's notice that it waits for a lease request for a key. If
// returnCredits is true, the parent wants the unspent credits, and otherwise only the totals.
func (l *Leader) HandleRecall(policy, key string, returnCredits bool) {
	now := l.log.Now()
	b, kind := l.budgetOf(limitID{policy, key}, now), escrow.RecallReports
	if returnCredits {
		kind, b.recalled, b.recalledSeq, b.reportAt = escrow.RecallReturns, true, l.seq, now
	} else if b.reportAt == 0 {
		b.reportAt = now + maxReportWait
	}
	l.recalls = append(l.recalls, fsm.CreditReturn{Policy: policy, Key: key, Recall: kind})
	if b.queue == &l.due {
		b.queue.Remove(policy, b.place)
		b.queue, b.place = nil, nil
	}
	l.scheduleBy(b, now)
}

// HandleMissedRecalls makes the region report each key for which it has requested credits. The
// parent's responses repeat the recalls whose notices were lost.
func (l *Leader) HandleMissedRecalls() {
	l.homes.awaitsRecalls = true
	now := l.log.Now()
	for _, b := range l.budgets {
		if b.askedSeq != 0 {
			b.reportAt = now
			l.scheduleBy(b, now)
		}
	}
}

// commitRecalls commits the notices that HandleRecall has received. It drops them if that fails,
// because the parent's next response for each key repeats the recall.
func (l *Leader) commitRecalls() error {
	recalls := l.recalls
	l.recalls = nil
	for len(recalls) > 0 {
		n := 0
		for bytes := 0; n < min(len(recalls), fsm.MaxLeaseRequests) && bytes < maxRequestBytes; n++ {
			bytes += len(recalls[n].Policy) + len(recalls[n].Key) + leaseRequestBytes
		}
		if err := l.log.Commit(fsm.ReturnCredits{Returns: slices.Clip(recalls[:n])}); err != nil {
			return err
		}
		recalls = recalls[n:]
	}
	return nil
}

// recallOvertakenGrants sets the TTL of a grant to 0 if a notice has recalled the key since the request
// with the sequence number seq was sent. The parent does not repeat the notice for those credits.
func (l *Leader) recallOvertakenGrants(reply *fsm.ParentReply, seq uint64) {
	for i := range reply.Grants {
		g := &reply.Grants[i]
		if b := l.budgets[limitID{g.Policy, g.Key}]; b != nil && b.recalledSeq >= seq {
			g.TTL = 0
		}
	}
}
