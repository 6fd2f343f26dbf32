package real

import (
	"github.com/tkcoord/tkcoord/clock"
)

// normalise replaces s by the state that stands for all that behave like it and
// differ only in what can no longer matter. Each step says why it may; all of them
// together are what makes the state space finite and small.
//
// The start of a window to come is the boundary before it or since, whichever is
// later, and a change of the cadence sets since again; so an earlier since is like
// none. When a policy was last forgotten matters only while there is none.
func (s *state) normalise() {
	if p := &s.policy; p.exists {
		p.forgotten = 0
		if p.since <= s.now-s.now%p.length {
			p.since = 0
		}
	}
	l := &s.left
	elections := l.Elections > 0 || s.w.Recovers && (l.Crashes > 0 || l.Restarts > 0 || s.leader < 0)
	s.normaliseNodes(s.now, elections, s.w.Rule == NoBarrier)
	s.room.normalise()
}

// until returns the first tick at which a client relies no more on what it was
// given for a ttl when it asked at a tick.
func (s *state) until(client, sent int, ttl clock.Millis) int {
	rates := s.w.rates()
	if s.w.Rule == NoMargin || s.w.Rule == SlotNoMargin {
		rates = clock.Rates{}
	}
	trusted := rates.Usable(ttl)
	from := s.w.reading(s.fast[client], sent)
	k := sent
	for k <= s.last && s.w.reading(s.fast[client], k)-from < trusted {
		k++
	}
	return k
}

// order sorts false before true.
func order(b bool) int {
	if b {
		return 1
	}
	return 0
}
