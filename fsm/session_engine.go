package fsm

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// A session is what the state machine knows about one running edge.
type session struct {
	incarnation uint64
	replaced    [4]uint64 // incarnations that it replaced, newest first
	holder      escrow.HolderID
	previous    escrow.HolderID // the holder of the previous incarnation, replaced[0]; 0 if there was none
	seq         uint64          // highest seen
	seen        clock.Millis
	lasting     bool // it is that of a region; made from its id
}

// sessionTable keeps the sessions, by edge id.
var sessionTable = records[session]{
	name: "edge", record: recordEdge, shards: edgeShards,
	table:  func(s *state) **cow.Table[session] { return &s.edges },
	append: func(b []byte, id string, s *session) []byte { return appendSession(appendString(b, id), s) },
	read: func(_ *loader, r *reader) ([]byte, *session) {
		id, s := r.bytes(MaxEdgeIDLen), r.session()
		s.lasting = bytes.HasPrefix(id, []byte(regionMark))
		return id, s
	},
	valid: (*Machine).checkSession,
	end: func(m *Machine, s *session) clock.Millis {
		if s.lasting {
			return math.MaxInt64
		}
		return s.seen + m.settings.SessionIdle + 1
	},
	gone:  func(*Machine, *session) {},
	step:  func(s *session, before, now clock.Millis) { s.seen += now - before },
	image: images[session](func(img *Image) []EdgeImage { return img.Edges }),
	hooks: hooks{check: func(m *Machine) error {
		holders := make(map[escrow.HolderID]bool, m.edges.Len())
		for _, s := range m.edges.Sorted() {
			holders[s.holder] = true
		}
		if len(holders) != m.edges.Len() {
			return fmt.Errorf("%d edges have %d sessions", m.edges.Len(), len(holders))
		}
		return nil
	}},
}

// A caller is the holder that sent an exchange.
type caller struct {
	holder escrow.HolderID
	newest bool // this exchange is the newest from it, or that one again
	again  bool // not the first of its number; see bug.GrantTwice
}

// session finds or opens the session of an edge. The rules:
//
//   - An unknown edge that claims no session gets one, and with it a new holder.
//   - The same incarnation asking again without a session gets the same one.
//   - A new incarnation replaces the one before. That one never comes back: its
//     process is told ErrReplaced, also if its first message arrives late.
//   - A claimed session that is not current is refused with ErrSession.
func (m *Machine) session(id []byte, incarnation uint64, claimed escrow.HolderID, seq uint64) (caller, error) {
	s := m.edges.Edit(id)
	if s == nil {
		if claimed != 0 {
			return caller{}, fmt.Errorf("session: %d of edge_id %q has ended: %w", claimed, id, ErrSession)
		}
		if m.edges.Len() >= m.settings.MaxEdges {
			return caller{}, fmt.Errorf("edge_id: there are %d edges, the maximum: %w", m.edges.Len(), ErrExhausted)
		}
		s = m.edges.Put(id, &session{incarnation: incarnation, holder: m.newHolder(), lasting: bytes.HasPrefix(id, []byte(regionMark))})
	}
	if s.incarnation != incarnation {
		for _, old := range s.replaced {
			if old == incarnation {
				return caller{}, fmt.Errorf("incarnation: %016x of edge_id %q was replaced by %016x: %w", incarnation, id, s.incarnation, ErrReplaced)
			}
		}
		if claimed != 0 {
			return caller{}, fmt.Errorf("session: %d was not given to incarnation %016x of edge_id %q: %w", claimed, incarnation, id, ErrSession)
		}
		copy(s.replaced[1:], s.replaced[:])
		s.replaced[0], s.previous = s.incarnation, s.holder
		s.incarnation, s.holder, s.seq = incarnation, m.newHolder(), 0
	}
	if claimed != 0 && claimed != s.holder {
		return caller{}, fmt.Errorf("session: %d, edge_id %q has %d now: %w", claimed, id, s.holder, ErrSession)
	}
	c := caller{holder: s.holder, newest: seq >= s.seq, again: seq <= s.seq}
	s.seq = max(s.seq, seq)
	s.seen = m.now
	return c, nil
}

// ownedSession reports whether a session number is the current or the previous one of an edge. Session numbers are
// easy to guess, so the totals of a refused exchange count only under such a number.
func (m *Machine) ownedSession(id []byte, claimed escrow.HolderID) bool {
	s := m.edges.Get(id)
	return s != nil && claimed != 0 && (claimed == s.holder || claimed == s.previous)
}

func (m *Machine) newHolder() escrow.HolderID {
	h := m.nextHolder
	m.nextHolder++
	return h
}

func appendSession(b []byte, s *session) []byte {
	b = binary.LittleEndian.AppendUint64(b, s.incarnation)
	for _, r := range s.replaced {
		b = binary.LittleEndian.AppendUint64(b, r)
	}
	b = binary.AppendUvarint(b, uint64(s.holder))
	b = binary.AppendUvarint(b, uint64(s.previous))
	b = binary.AppendUvarint(b, s.seq)
	return binary.AppendUvarint(b, uint64(s.seen))
}

func (r *reader) session() *session {
	s := &session{incarnation: r.u64()}
	for i := range s.replaced {
		s.replaced[i] = r.u64()
	}
	s.holder = escrow.HolderID(r.uvarint())
	s.previous = escrow.HolderID(r.uvarint())
	s.seq = r.uvarint()
	s.seen = r.millis()
	return s
}

func (m *Machine) checkSession(id string, s *session) error {
	switch {
	case s.holder == 0 || s.holder >= m.nextHolder:
		return fmt.Errorf("edge %q: session %d was never handed out", id, s.holder)
	case s.seen > m.now:
		return fmt.Errorf("edge %q was seen at %d, and now is %d", id, s.seen, m.now)
	}
	return nil
}

// A SessionState is the session of one edge.
type SessionState struct {
	Edge   string
	Holder escrow.HolderID
	Seq    uint64 // of its newest exchange
}

// Sessions calls f for each session, in the order of the snapshot, until f returns
// false.
func (v *View) Sessions(f func(SessionState) bool) {
	for id, s := range v.edges.Sorted() {
		if !f(SessionState{id, s.holder, s.seq}) {
			return
		}
	}
}
