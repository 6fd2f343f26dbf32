package real

import (
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
)

// String describes the state in one line: the cluster clock as the newest entry
// left it, what the state machine counts, the nodes with the cluster clock that
// each would stamp ("A+=5!" is a fast one that leads), entries that are not
// committed, and the clients with what they rely on and what is under way. Instants
// are shown by their distance from the beginning.
func (s *state) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "t=%d now=%d limit=%d", s.tick, s.rel(s.now), s.policy.limit)
	switch {
	case !s.policy.exists:
		b.WriteString(" no policy")
	case s.policy.deleted:
		b.WriteString(" deleted")
	}
	s.operator.describe(&b)
	s.room.describe(&b)
	b.WriteString(" |")
	for i := range s.nodes {
		s.describeNode(&b, i)
	}
	for i := range s.pending {
		e := &s.pending[i]
		fmt.Fprintf(&b, " <%d: %s>",
			s.rel(e.stamp), [...]string{"nothing", "a call", fmt.Sprint("step to ", s.rel(e.to)), "a change"}[e.what])
	}
	if s.read != 0 {
		fmt.Fprintf(&b, " read %d", s.rel(s.read))
	}
	for i := range s.w.Clients {
		fmt.Fprintf(&b, " | %c%s", 'a'+i, rate(s.fast[i]))
		s.room.describeClient(&b, i)
	}
	return b.String()
}

func rate(fast bool) string { return map[bool]string{true: "+", false: "-"}[fast] }

func (s *state) describeNode(b *strings.Builder, i int) {
	n := &s.nodes[i]
	fmt.Fprintf(b, " %c%s=", 'A'+i, rate(n.fast))
	switch {
	case s.leader == i:
		fmt.Fprintf(b, "%d!", s.rel(s.leading()))
	case n.source.Newest != (clock.Sample{}) && n.fresh:
		fmt.Fprint(b, s.rel(s.shown(n)))
	default:
		b.WriteByte('?')
	}
}

// before describes until when something may be relied on.
func (s *state) before(until int) string {
	switch {
	case until <= s.tick:
		return " expired"
	case until > s.last:
		return " to the end"
	}
	return fmt.Sprintf(" before t=%d", until)
}
