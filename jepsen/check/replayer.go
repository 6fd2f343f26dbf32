package check

import (
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
)

// checkEvery is how many entries go by between two visits of the whole state.
const checkEvery = 32

// A replayer holds the state of a replay: the state machine, and the results so far.
type replayer struct {
	*ReplayedLog
	wall      history.WallClock
	machine   *fsm.Machine
	now       clock.Millis
	snapshots []raftlog.Snapshot
	since     int // entries since the whole state was checked
	// backup is what the next generation is made of, if it is not what a node had.
	backup *fsm.Machine
	// pendingPeeks holds the peeks that remain to be recomputed, by the index of the entry after
	// which they were served.
	pendingPeeks map[uint64][]*history.Op
	seqs         map[escrow.HolderID]uint64 // highest number of an exchange, by holder
	// changedKeys is fsm.Outcome.ChangedKeys of the entry that is being replayed.
	changedKeys []fsm.ChangedKey
	charges     map[chargeID]chargeRecord
}

// Replay applies a log to the state machine and to the oracle. It also recomputes the responses to
// the peeks among ops.
func Replay(l *raftlog.Log, wall history.WallClock, ops ...*history.Op) *ReplayedLog {
	n := &replayer{
		ReplayedLog: &ReplayedLog{
			Effects: make(map[RequestID][]*effect), Windows: make(map[WindowID]*Window), Digests: make(map[uint64]string),
			EdgeOf: make(map[escrow.HolderID]string), Log: l, oracle: newOracle(), peeks: make(map[*history.Op]*peekResult),
			starts: make(map[windowEnd]clock.Millis), reserved: make(map[string]bool),
		},
		wall: wall, machine: fsm.New(), snapshots: l.Snapshots, pendingPeeks: peeksOf(ops), seqs: make(map[escrow.HolderID]uint64),
		charges: make(map[chargeID]chargeRecord),
	}
	entries := l.Entries
	for _, gap := range append(l.Gaps(), raftlog.Gap{From: l.Committed + 1}) {
		for len(entries) > 0 && entries[0].Index < gap.From {
			if !n.applyEntry(&entries[0]) {
				entries, gap = nil, raftlog.Gap{}
				break
			}
			entries = entries[1:]
		}
		if gap.To == 0 {
			break
		}
		if !n.bridgeGap(gap) {
			n.Missing = append(n.Missing, gap)
			break
		}
		for len(entries) > 0 && entries[0].Index <= n.Last {
			entries = entries[1:]
		}
	}
	n.finish()
	return n.ReplayedLog
}

// bridgeGap leads over a gap.
func (n *replayer) bridgeGap(gap raftlog.Gap) bool {
	for gap.From <= gap.To && n.recover(gap) {
		gap.From = n.Last + 1
	}
	if gap.From > gap.To {
		return true
	}
	s, ok := n.Log.Bridge(gap)
	return ok && n.restoreSnapshot(gap, s)
}

// restoreSnapshot goes on from a snapshot.
func (n *replayer) restoreSnapshot(gap raftlog.Gap, s raftlog.Snapshot) bool {
	m, err := s.Restore()
	if err != nil {
		n.replica.add(Problem{Index: s.Index}, "snapshot of %s at %d: %v", s.Node, s.Index, err)
		return false
	}
	n.machine, n.now = m, m.Now()
	n.Settings = m.Settings()
	n.oracle.load(m)
	n.oracle.sharers.load(m)
	clear(n.oracle.recalls.sessions)
	n.oracle.recordHolds(m)
	m.Freeze().Sessions(func(s fsm.SessionState) bool {
		n.seqs[s.Holder] = s.Seq // exchanges in the gap overtook those that come after it
		n.oracle.recalls.sessions[shortEdgeID(s.Edge)] = sessionRecord{s.Holder, s.LastSeenAt}
		return true
	})
	n.Bridged = append(n.Bridged, raftlog.Gap{From: gap.From, To: s.Index})
	n.Last = s.Index
	return true
}

// applyEntry replays one entry. It reports false if the replay cannot continue.
func (n *replayer) applyEntry(e *raftlog.Entry) bool {
	n.compareSnapshots(e.Index)
	n.Last = e.Index
	if !e.IsCommand() || fsm.IsVoid(e.Data, e.Term) {
		return true
	}
	at := Problem{At: n.wall.At(e.Wall), Index: e.Index}
	parts, err := fsm.Decode(e.Data)
	if err != nil {
		n.replay.add(at, "entry %d: %v", e.Index, err)
		return false
	}
	before := n.machine.Now()
	n.oracle.homes.timeBefore = n.machine.HomeTime(parts.Stamp)
	out, err := n.machine.Apply(e.Index, e.Data, true)
	if err != nil {
		n.replay.add(at, "replay of entry %d: %v", e.Index, err)
		return false
	}
	s := Step{Index: e.Index, Term: e.Term, At: at.At, Wall: clock.Millis(e.Wall / int64(time.Millisecond)), Now: max(before, parts.Stamp)}
	n.now, n.changedKeys = s.Now, out.ChangedKeys
	// The holds of a recovered root grow until its regions have returned their keys.
	if out.Stepped || len(out.ChangedPolicies) > 0 || len(n.machine.Regions()) > 0 {
		n.oracle.recordHolds(n.machine)
	}
	n.oracle.expireWindows(s.Now, e.Index, s.At)
	n.oracle.slots.expire(s.Now)
	if len(n.Steps) > 0 {
		n.oracle.slots.idle(at.At.Sub(n.Steps[len(n.Steps)-1].At))
	}
	for i, c := range parts.Commands {
		at.place = i
		n.applyCommand(c, out.Results[i], at)
	}
	n.oracle.recordNotices(out.Recalls, n.now, at)
	n.oracle.checkRecalls(n.now, at)
	s.Jump = n.machine.Now() - s.Now
	if s.Jump != 0 {
		n.now = n.machine.Now()
		n.oracle.expireWindows(n.now, e.Index, s.At)
	}
	if out.Now < before {
		n.skews.add(at, "the cluster clock runs back from %d to %d", before, out.Now)
	}
	if seen, ok := n.Log.Observed[e.Index]; ok {
		if d := n.machine.Freeze().Digest(); d != seen.Digest {
			n.replica.add(at, "after entry %d %s has digest %.16s, the replay %.16s", e.Index, seen.Node, seen.Digest, d)
		}
	}
	n.oracle.followWriteOffs(n.machine)
	n.followReturns(at.At)
	n.checkState(out.Stepped || len(out.ChangedPolicies) > 0, at)
	n.oracle.sharers.applied(n.machine, &out, at)
	n.replayPeeks(e.Index)
	s.Outstanding = n.outstanding()
	n.Steps = append(n.Steps, s)
	return true
}

func (n *replayer) applyCommand(c fsm.Command, res fsm.Result, at Problem) {
	switch c := c.(type) {
	case fsm.Bootstrap:
		n.Settings = n.machine.Settings()
		n.oracle.maxLeaseTTL, n.oracle.recalls.sessionIdle = n.Settings.MaxLeaseTTL, n.Settings.SessionIdle
		n.applyCommand(fsm.Step{To: c.At}, fsm.Result{}, at)
		n.applyCommand(fsm.Policies{Put: c.Policies}, res, at)
	case fsm.Step:
		if c.To > n.now {
			n.oracle.applyClockStep(n.now, c.To, n.machine.Freeze(), at)
			if len(n.Recoveries) > 0 {
				n.Recoveries[len(n.Recoveries)-1].refillsAt = n.oracle.refillsAt
			}
			n.oracle.slots.shift(c.To - n.now)
			n.oracle.sharers.shift(c.To - n.now)
			n.oracle.tickets.shift(c.To - n.now)
			n.now = c.To
			n.oracle.expireWindows(n.now, at.Index, at.At) // NB: what follows in the entry comes after it
		}
	case *fsm.Exchange:
		c.EdgeID = shortEdgeID(c.EdgeID)
		if res.Err == nil {
			n.applyExchange(&effect{index: at.Index, at: at.At, now: n.now, cmd: c, result: res})
		} else {
			n.oracle.followLateReports(c, n.changedKeys)
		}
	case *fsm.RegionExchange:
		c.EdgeID = regionEdge + c.EdgeID
		n.applyCommand(&c.Exchange, res, at)
		if res.Err == nil {
			n.applyHomeReply(&res.ParentStatus.Homes)
		}
	case *fsm.ParentReply:
		if res.Err == nil {
			n.applyHomeReply(&c.Homes)
		}
		for _, g := range c.Grants {
			n.recordWindowStart(g.Policy, g.Key, g.Window)
		}
	case fsm.ParentLost, fsm.Mirror, fsm.ReturnCredits: // judged by what the region admits, see regionEscrows
	case fsm.ReturnKeys: // See followReturns.
	case fsm.Policies:
		if res.Err == nil {
			n.oracle.applyPolicyChange(&c, n.now)
			n.oracle.expireWindows(n.now, at.Index, at.At)
			n.Changes++
		}
	case *fsm.SetKeys:
		if res.Err == nil {
			n.oracle.applySetKeys(c, n.now, at)
		}
	case *fsm.PauseKey:
		if res.Err == nil {
			n.oracle.applyPause(c, n.now)
		}
	case *fsm.AdjustKey:
		if res.Err == nil && !n.isJournaled(c.Policy) {
			n.oracle.applyAdjustKey(c, &res, n.now, at)
		}
	case fsm.Digest:
		n.Digests[at.Index] = n.machine.Freeze().Digest()
	case fsm.Alarm:
		if !c.Clear {
			n.Alarms = append(n.Alarms, fsm.RaisedAlarm{Kind: c.Kind, Node: c.Node, Detail: c.Detail, At: n.now})
		}
	case *fsm.OnBehalf:
		before := len(n.Public)
		n.applyCommand(c.Command, res, at)
		for _, e := range n.Public[before:] {
			e.isForwarded = strings.HasPrefix(string(c.Caller), string(fsm.RegionOwner("")))
		}
	case *fsm.Audited:
		if c.Command != nil {
			n.applyCommand(c.Command, res, at)
		}
	case fsm.ChangeRegion: // the harness only adds regions, which changes no budget
	case fsm.RaiseClusterVersion, fsm.Sweep: // change no budget
	case fsm.SetBounds: // changes no budget
	case fsm.Acquire, fsm.ReleaseTicket, *fsm.RenewTickets, *fsm.RenewPermits, *fsm.CancelReservation, *fsm.Settle:
		n.oracle.applyTicketCommand(c, &res, n.now, at)
	case *fsm.Idempotent:
		before := len(n.Public)
		n.applyOnce(c, res, at)
		for _, e := range n.Public[before:] {
			e.idempotencyKey = &c.Key
		}
	case *fsm.Sequenced:
		n.applyOnce(c, res, at)
	case *fsm.Undo:
		n.applyUndo(c, &res, at)
	case *fsm.Charge:
		// The units of reservations and stacks are judged by what clients say; see reservations and shadowMode.
		if c.Reservation != nil {
			for _, part := range c.Parts {
				n.reserved[part.Policy] = true
			}
			n.oracle.applyTicketCommand(c, &res, n.now, at)
		} else if public := publicCommandOf(c); public != nil {
			n.applyPublic(&publicEffect{index: at.Index, at: at.At, now: n.now, cmd: public, result: res}, at)
		}
	case fsm.EndSequence: // changes no budget
	default:
		n.applyPublic(&publicEffect{index: at.Index, at: at.At, now: n.now, cmd: c, result: res}, at)
	}
}

func (n *replayer) applyExchange(e *effect) {
	id := RequestID{e.cmd.EdgeID, e.cmd.Incarnation, e.cmd.Seq}
	repeated := len(n.Effects[id]) > 0
	e.overtaken = e.cmd.Seq < n.seqs[e.result.Session]
	n.seqs[e.result.Session] = max(n.seqs[e.result.Session], e.cmd.Seq)
	n.Effects[id] = append(n.Effects[id], e)
	if other, known := n.EdgeOf[e.result.Session]; known && other != e.cmd.EdgeID {
		n.oracle.conserve.add(Problem{At: e.at, Index: e.index, Client: e.cmd.EdgeID}, "holder %d was of edge %q before",
			e.result.Session, other)
	}
	n.EdgeOf[e.result.Session] = e.cmd.EdgeID
	n.oracle.recalls.sessions[e.cmd.EdgeID] = sessionRecord{e.result.Session, e.now}
	n.oracle.sharers.applyReports(e)
	if len(e.result.Leases) != len(e.cmd.Leases) {
		n.replay.add(Problem{At: e.at, Index: e.index}, "%d answers to %d asks", len(e.result.Leases), len(e.cmd.Leases))
		return
	}
	for i := range e.cmd.Leases {
		a, ans := &e.cmd.Leases[i], &e.result.Leases[i]
		n.recordWindowStart(a.Policy, a.Key, ans.Window)
		if !n.machine.Inherits(a.Policy) {
			n.findDelegation(history.Budget{Policy: a.Policy, Key: a.Key})
			n.oracle.applyExchange(e, a, ans, repeated)
		}
	}
}

// checkState lets the state machine check itself, now and then and whenever much
// changed.
func (n *replayer) checkState(now bool, at Problem) {
	n.since++
	if !now && n.since < checkEvery {
		return
	}
	n.since = 0
	if err := n.machine.Check(); err != nil {
		n.oracle.conserve.add(at, "after entry %d: %v", at.Index, err)
	}
}

func (n *replayer) outstanding() (out escrow.Credits) {
	_, all := n.machine.Policies()
	for i := range all {
		out += all[i].Counters.LiveOutstanding
	}
	return out
}

// compareSnapshots compares the snapshots that end before an index with the
// state as it was replayed up to there.
func (n *replayer) compareSnapshots(before uint64) {
	digest := ""
	for len(n.snapshots) > 0 && n.snapshots[0].Index < before {
		s := n.snapshots[0]
		n.snapshots = n.snapshots[1:]
		inGap := s.Index < n.Last || n.Last == 0
		if inGap && !s.Backup {
			continue
		}
		m, err := s.Restore()
		if err != nil {
			n.replica.add(Problem{Index: s.Index}, "snapshot of %s at %d: %v", s.Node, s.Index, err)
			continue
		}
		if s.Backup {
			n.backup = m
		}
		if inGap {
			continue
		}
		if digest == "" {
			digest = n.machine.Freeze().Digest()
		}
		if got := m.Freeze().Digest(); got != digest {
			n.replica.add(Problem{Index: s.Index}, "the snapshot of %s at %d restores to a state with digest %.16s, the replay has %.16s",
				s.Node, s.Index, got, digest)
		}
		if err := m.Check(); err != nil {
			n.replica.add(Problem{Index: s.Index}, "the snapshot of %s at %d: %v", s.Node, s.Index, err)
		}
	}
}

func (n *replayer) finish() {
	n.compareSnapshots(n.Last + 1)
	n.checkState(true, Problem{Index: n.Last})
	n.Final = n.machine.Freeze().Digest()
	b := n.oracle
	for _, w := range b.open {
		b.closed = append(b.closed, w)
	}
	for _, w := range b.closed {
		if w.Start >= 0 {
			n.Windows[w.WindowID] = w
		}
	}
	b.closed, b.open = nil, nil
	n.Policies = b.policy
}
