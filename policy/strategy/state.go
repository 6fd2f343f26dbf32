package strategy

// kind identifies the layout of a State, and thus the strategies that can read it.
type kind uint8

// The comment on each kind says how it uses the fields of a State. The values are stored in
// snapshots: never renumber them.
const (
	kindCold   kind = 0 // an unused key
	kindGCRA   kind = 1 // a: theoretical arrival time; b: ms per unit; writtenAt
	kindBucket kind = 2 // a: tokens (negative in debt) at writtenAt; b: capacity
	kindWindow kind = 3 // a: start of the window; b: units admitted in it
	kindRing   kind = 4 // a: time of the last admission; b: bucket length; history: buckets
	kindLog    kind = 5 // history: admissions by instant
	kindLeaky  kind = 6 // a: instant at which the queue is empty; b: ms per unit; writtenAt
)

// A State is one key's usage under one strategy. The zero State is cold: it belongs to a key that
// was never used. A State takes 40 bytes. With SlidingWindow or SlidingWindowLog it takes about
// 100, plus 16 to 64 for each non-empty bucket or each ms with an admission. Copy a State with
// Clone, not by assignment.
type State struct {
	// expiresAt is the instant from which the state is equivalent to a cold one, or 0 if it is
	// cold.
	expiresAt int64
	// a and b have a different meaning for each kind; see the constants of type kind.
	a, b    float64
	history *history // nil unless kind is kindRing or kindLog
	// atLow and atHigh are the 48 bits of writtenAt. An int64 would make a State 8 bytes longer.
	atLow  uint32
	atHigh uint16
	kind   kind
}

// isPaced reports whether states of the kind belong to a pacedStrategy.
func (k kind) isPaced() bool { return k == kindGCRA || k == kindBucket || k == kindLeaky }

// setPaced makes s a state of a paced kind. writtenAt must be in [0, 2^48). It assigns the fields
// one by one, because copying a new State with its narrow fields stalls the processor's store
// buffer.
func (s *State) setPaced(k kind, a, b float64, writtenAt, expiresAt int64) {
	s.kind, s.a, s.b, s.expiresAt, s.history = k, a, b, expiresAt, nil
	s.atLow, s.atHigh = uint32(writtenAt), uint16(writtenAt>>32)
}

// writtenAt returns when a state of a paced kind was last charged or converted, in Unix ms.
func (s *State) writtenAt() int64 { return int64(s.atHigh)<<32 | int64(s.atLow) }

// Expires returns the first instant, in Unix ms, at which the state has the
// same effect as a cold one. It is 0 if the state is cold.
func (s *State) Expires() int64 { return s.expiresAt }

// Entries returns the number of buckets or instants that a sliding window has stored, or 0 for other strategies.
func (s *State) Entries() int {
	if s.history == nil {
		return 0
	}
	return len(s.history.items())
}

// isLive reports whether the state is of kind k and has not expired at now.
func (s *State) isLive(k kind, now int64) bool { return s.kind == k && now < s.expiresAt }

// Clone returns a deep copy of s.
func (s *State) Clone() State {
	c := *s
	if s.history != nil {
		c.history = s.history.clone()
	}
	return c
}

// historyForUpdate returns the state's history for modification. It allocates one if necessary, and
// clears it if live is false.
func (s *State) historyForUpdate(live bool) *history {
	if s.history == nil {
		s.history = &history{}
	} else if !live {
		s.history.clear()
	}
	return s.history
}
