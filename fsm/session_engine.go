package fsm

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// sessionEngine keeps the session of each edge and region. A session identifies the holder to which
// ledgers grant credits.
type sessionEngine struct {
	m *Machine // nil in a View

	edges *cow.Table[session] // by edge ID

	// edgeIDs maps the holder of each current session to its edge ID. It is derived from edges.
	edgeIDs map[escrow.HolderID]string
	// regions lists those holders that are regions, in any order. It is derived too.
	regions []escrow.HolderID
	// hasEnded is true if a session has ended since the last call of takeEnded.
	hasEnded bool
}

func newSessionEngine(m *Machine) sessionEngine {
	return sessionEngine{m: m, edgeIDs: make(map[escrow.HolderID]string)}
}

// A session is the state machine's record of one running edge or region.
type session struct {
	// incarnation is the random number that identifies the edge's current process.
	incarnation uint64
	// replaced lists the edge's most recent earlier incarnations, newest first.
	replaced [4]uint64
	// holder is the session's ID, under which ledgers record the edge's credits.
	holder escrow.HolderID
	// previous is the holder ID of the incarnation replaced[0], or 0 if there was none.
	previous escrow.HolderID
	// seq is the highest sequence number received from the current incarnation.
	seq uint64
	// lastSeenAt is the time of the most recent accepted exchange, on the cluster clock. A clock
	// step moves it forward.
	lastSeenAt clock.Millis
	// isRegion is true for the session of a region, which never expires. It is derived from the
	// edge ID.
	isRegion bool
	// caller is the caller that opened the session, against whose part of the maximum state size it counts.
	caller bound.Owner
}

// sessionTable describes the table of sessions, which is keyed by edge ID.
var sessionTable = tableSpec[session]{
	name: "edge", record: recordSession, shards: edgeShards,
	table:  func(s *state) **cow.Table[session] { return &s.sessions.edges },
	append: func(b []byte, id string, s *session) []byte { return appendSession(appendString(b, id), s) },
	read: func(_ *loader, r *reader) ([]byte, *session) {
		id, s := r.bytes(MaxEdgeIDLen), r.session()
		s.isRegion = bytes.HasPrefix(id, []byte(regionIDPrefix))
		return id, s
	},
	validate: func(m *Machine, id string, s *session) error { return m.sessions.checkSession(id, s) },
	expiresAt: func(m *Machine, s *session) clock.Millis {
		if s.isRegion {
			return math.MaxInt64
		}
		return s.lastSeenAt + m.settings.SessionIdle + 1
	},
	onRemove:    func(m *Machine, s *session) { m.sessions.forgetHolder(s.holder) },
	size:        (*session).size,
	attribution: func(s *session) attribution { return attributeToCaller(s.caller) },
	onClockStep: func(s *session, before, now clock.Millis) { s.lastSeenAt += now - before },
	image:       images[session](func(img *Image) []EdgeImage { return img.Edges }),
	hooks: hooks{
		ignoredByIdle: true,
		rebuild:       func(m *Machine) { m.sessions.rebuildEdgeIDs() },
		check:         func(m *Machine) error { return m.sessions.checkHolders() },
	},
}

// A caller is the holder that sent an exchange.
type caller struct {
	holder escrow.HolderID
	// newest is true if no exchange of the holder with a higher sequence number was applied before
	// this one.
	newest   bool
	isRegion bool
	// site is the name of the holder if that is a region, and otherwise "".
	site string
}

// openSession finds or creates the session of an edge. claimed is the session ID that the edge
// sent, or 0 if it has none. The rules are:
//
//   - An unknown edge that claims no session gets a new session, and so becomes a new holder. It is
//     refused with ErrExhausted if its caller has reached its part of the maximum state size.
//   - If the same incarnation retries without claiming a session, it gets the same session.
//   - A new incarnation that claims no session replaces the previous one. The session remembers the
//     last four replaced incarnations and refuses them with ErrReplaced, so that a late message
//     cannot undo the replacement.
//   - A claimed session that is not the current one is refused with ErrSession.
func (e *sessionEngine) openSession(id []byte, incarnation uint64, claimed escrow.HolderID, seq uint64) (caller, error) {
	s := cow.Edit(e.edges, id)
	if s == nil {
		if claimed != 0 {
			return caller{}, fmt.Errorf("session: %d of edge_id %q has ended: %w", claimed, id, ErrSession)
		}
		if err := e.m.bounds.checkRoomInReserve(recordSession, sessionBytes+2*len(id)); err != nil {
			return caller{}, err
		}
		s = cow.Put(e.edges, id, &session{
			incarnation: incarnation,
			holder:      e.newHolder(),
			isRegion:    bytes.HasPrefix(id, []byte(regionIDPrefix)),
			caller:      e.m.bounds.currentCaller(),
		})
		e.addHolder(s, string(id))
	}
	if s.incarnation != incarnation {
		for _, old := range s.replaced {
			if old == incarnation {
				return caller{}, fmt.Errorf("incarnation: %016x of edge_id %q was replaced by %016x: %w",
					incarnation, id, s.incarnation, ErrReplaced)
			}
		}
		if claimed != 0 {
			return caller{}, fmt.Errorf("session: %d was not given to incarnation %016x of edge_id %q: %w",
				claimed, incarnation, id, ErrSession)
		}
		copy(s.replaced[1:], s.replaced[:])
		s.replaced[0], s.previous = s.incarnation, s.holder
		s.incarnation, s.holder, s.seq = incarnation, e.newHolder(), 0
		e.forgetHolder(s.previous)
		e.addHolder(s, string(id))
	}
	if claimed != 0 && claimed != s.holder {
		return caller{}, fmt.Errorf("session: %d, edge_id %q has %d now: %w", claimed, id, s.holder, ErrSession)
	}
	c := caller{holder: s.holder, newest: seq >= s.seq, isRegion: s.isRegion}
	if s.isRegion {
		c.site, _ = RegionOf(string(id))
	}
	s.seq = max(s.seq, seq)
	s.lastSeenAt = e.m.now
	return c, nil
}

// ownsSession reports whether claimed is the current or the previous session ID of an edge.
// ledgerEngine.checkFinalReport is called only for such a session, because session IDs are easy to
// guess, and one edge must not report usage in the name of another.
func (e *sessionEngine) ownsSession(id []byte, claimed escrow.HolderID) bool {
	s := cow.Get(e.edges, id)
	if s == nil || claimed == 0 {
		return false
	}
	return claimed == s.holder || claimed == s.previous
}

func (e *sessionEngine) newHolder() escrow.HolderID {
	h := e.m.nextHolder
	e.m.nextHolder++
	return h
}

// isCurrent reports whether h is the holder of a session that has not ended.
func (e *sessionEngine) isCurrent(h escrow.HolderID) bool { return e.edgeIDs[h] != "" }

// edgeIDOf returns the edge ID of the current session whose holder is h.
func (e *sessionEngine) edgeIDOf(h escrow.HolderID) string { return e.edgeIDs[h] }

func (e *sessionEngine) rebuildEdgeIDs() {
	clear(e.edgeIDs)
	e.regions = nil
	for id, s := range cow.Sorted(e.edges) {
		e.addHolder(s, id)
	}
}

// addHolder updates the derived state for a session that has a new holder.
func (e *sessionEngine) addHolder(s *session, id string) {
	e.edgeIDs[s.holder] = id
	if s.isRegion {
		e.regions = append(e.regions, s.holder)
	}
}

// unreportedDivisor returns into how many parts a key's bound on unreported credits is divided for this cluster's own edges, and
// for each of its regions, which get equal parts. inherited is the divisor for all of them together, and 0 counts as 1.
func (e *sessionEngine) unreportedDivisor(inherited uint32) uint32 {
	return uint32(min(uint64(max(1, inherited))*uint64(1+len(e.regions)), math.MaxUint32))
}

// unspentInRegions returns the unspent credits that regions hold of a ledger.
func (e *sessionEngine) unspentInRegions(l *escrow.Ledger) (sum escrow.Credits) {
	for _, h := range e.regions {
		a, _ := l.AllotmentOf(h)
		sum += a.Unspent()
	}
	return sum
}

// hasUnspentInSilentRegion reports whether a region that is cut off has unspent credits of l. It may run concurrently with itself.
func (e *sessionEngine) hasUnspentInSilentRegion(l *escrow.Ledger) bool {
	return slices.ContainsFunc(e.regions, func(h escrow.HolderID) bool {
		a, _ := l.AllotmentOf(h)
		name, _ := RegionOf(e.edgeIDOf(h))
		r := e.m.regionNamed(name)
		return a.Unspent() > 0 && r != nil && e.m.isSilent(r)
	})
}

// forgetHolder records that the session of h has ended.
func (e *sessionEngine) forgetHolder(h escrow.HolderID) {
	delete(e.edgeIDs, h)
	e.regions = slices.DeleteFunc(e.regions, func(region escrow.HolderID) bool { return region == h })
	e.hasEnded = true
}

// takeEnded reports whether a session has ended since the previous call.
func (e *sessionEngine) takeEnded() bool {
	hasEnded := e.hasEnded
	e.hasEnded = false
	return hasEnded
}

// count returns the number of sessions.
func (e *sessionEngine) count() int { return e.edges.Len() }

// lookUp returns a copy of the session of an edge. ok is false if the edge has no session.
func (e *sessionEngine) lookUp(id string) (s session, ok bool) {
	if found := cow.Get(e.edges, []byte(id)); found != nil {
		return *found, true
	}
	return session{}, false
}

// expect marks the session of an edge for prefetching, because a command will need it soon. See
// Machine.readAhead.
func (e *sessionEngine) expect(id []byte) { cow.ExpectKey(e.edges, id) }

// end ends the session of an edge or a region, if it has one.
func (e *sessionEngine) end(id string) {
	if s := cow.Get(e.edges, []byte(id)); s != nil {
		e.forgetHolder(s.holder)
		cow.Delete(e.edges, []byte(id))
	}
}

// endAll ends the sessions of all edges and regions of this cluster, so that they must start new
// ones.
func (e *sessionEngine) endAll() {
	cow.Clear(e.edges)
	e.edgeIDs, e.regions = make(map[escrow.HolderID]string), nil
	e.hasEnded = true
}

func appendSession(b []byte, s *session) []byte {
	b = binary.LittleEndian.AppendUint64(b, s.incarnation)
	for _, r := range s.replaced {
		b = binary.LittleEndian.AppendUint64(b, r)
	}
	b = binary.AppendUvarint(b, uint64(s.holder))
	b = binary.AppendUvarint(b, uint64(s.previous))
	b = binary.AppendUvarint(b, s.seq)
	return appendCaller(binary.AppendUvarint(b, uint64(s.lastSeenAt)), s.caller)
}

func (r *reader) session() *session {
	s := &session{incarnation: r.u64()}
	for i := range s.replaced {
		s.replaced[i] = r.u64()
	}
	s.holder = escrow.HolderID(r.uvarint())
	s.previous = escrow.HolderID(r.uvarint())
	s.seq = r.uvarint()
	s.lastSeenAt = r.millis()
	s.caller = r.caller()
	return s
}

func (e *sessionEngine) checkSession(id string, s *session) error {
	switch {
	case s.holder == 0 || s.holder >= e.m.nextHolder:
		return fmt.Errorf("edge %q: session %d was never assigned", id, s.holder)
	case s.lastSeenAt > e.m.now:
		return fmt.Errorf("edge %q was seen at %d, and now is %d", id, s.lastSeenAt, e.m.now)
	}
	return nil
}

// checkHolders checks that edgeIDs matches the sessions, which implies that no two sessions have the
// same holder.
func (e *sessionEngine) checkHolders() error {
	for id, s := range cow.Sorted(e.edges) {
		if e.edgeIDs[s.holder] != id {
			return fmt.Errorf("edge %q has session %d, which is listed for edge %q", id, s.holder, e.edgeIDs[s.holder])
		}
	}
	if len(e.edgeIDs) != e.edges.Len() {
		return fmt.Errorf("%d edges have %d sessions", e.edges.Len(), len(e.edgeIDs))
	}
	return nil
}

// A SessionState describes the session of one edge, for tests and tools.
type SessionState struct {
	Edge   string
	Holder escrow.HolderID
	Seq    uint64 // the highest sequence number received
	// LastSeenAt is the time of the latest accepted exchange, on the cluster clock. A clock step moves it forward.
	LastSeenAt clock.Millis
}

// Sessions calls f for each session, in the order of the snapshot, until f returns
// false.
func (v *View) Sessions(f func(SessionState) bool) {
	for id, s := range cow.Sorted(v.sessions.edges) {
		if !f(SessionState{id, s.holder, s.seq, s.lastSeenAt}) {
			return
		}
	}
}
