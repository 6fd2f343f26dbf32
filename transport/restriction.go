package transport

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/fsm"
)

// A necessity says how long the leader goes on proposing a command as room for the log runs out.
type necessity uint8

const (
	// newWork is refused first: checks, debits, reservations, changes to keys, and new slots and permits.
	newWork necessity = iota
	// A renewal keeps or returns something that a caller holds.
	renewal
	// An essential command comes from an operator or from the leader itself, and is never refused.
	essential
)

// necessityOf classifies a command. The exchanges of edges and regions count as renewals, although
// they may also ask for new leases.
func necessityOf(cmd fsm.Command) necessity {
	switch cmd := cmd.(type) {
	case *fsm.OnBehalf:
		return necessityOf(cmd.Command)
	case *fsm.Audited:
		if !cmd.ChangesKeys() { // An import could fill the rest of the disk.
			return essential
		}
	case fsm.Bootstrap, fsm.Step, fsm.Sweep, fsm.Policies, fsm.Reopen, fsm.Digest, fsm.Alarm, fsm.RaiseClusterVersion,
		fsm.ChangeRegion, fsm.ParentLost, fsm.Mirror, fsm.SignOut:
		return essential
	case *fsm.Exchange, *fsm.RegionExchange, *fsm.ParentReply, fsm.ReturnCredits, *fsm.Heartbeat, *fsm.Release, fsm.ReleaseTicket,
		*fsm.RenewTickets, *fsm.RenewPermits, *fsm.Settle:
		return renewal
	case fsm.Acquire:
		if cmd.Token != 0 {
			return renewal
		}
	}
	return newWork
}

// A restriction says which commands the log has no room for. The zero value refuses none.
type restriction struct {
	least necessity // commands of a lower necessity are refused
	err   error     // the error of a refused command
}

// applyRestriction refuses the calls of a batch for which the log has no room, and returns the
// others. If none remains, it finishes the batch. Calls are judged here and not when they are queued,
// because a full queue is larger than the margins of the disk.
func (p *Proposer) applyRestriction(calls []*call) []*call {
	if len(calls) == 0 || p.restrict == nil {
		return calls
	}
	r := p.restrict()
	calls = slices.DeleteFunc(calls, func(c *call) bool {
		refused := c.necessity < r.least
		if refused {
			c.complete(Reply{Err: r.err})
		}
		return refused
	})
	if len(calls) == 0 {
		p.finishBatch()
	}
	return calls
}

// restrictProposals returns which commands this leader must refuse now, because of the voters' disks
// or because its log waits for a snapshot. A leader whose own disk is merely low keeps accepting
// work for a healthy majority until it has transferred leadership.
func (n *Node) restrictProposals() restriction {
	own := n.disk.status()
	level, where := DiskOK, "too few voters have room for the log"
	if disks := n.voterDisks.Load(); disks != nil {
		level = disks.quorumLevel(own.Level)
	}
	if own.Level == DiskFull && level != DiskFull {
		level, where = DiskFull, "the leader has no room for the log"
	}
	backlog := n.compactor.checkBacklog(own)
	least := [...]necessity{DiskOK: newWork, DiskLow: renewal, DiskFull: essential}[level]
	if level == DiskOK || least < backlog.least {
		return backlog
	}
	return restriction{least, fmt.Errorf("%w: %s", ErrNoSpace, where)}
}
