package fsm

// With many records most of the time of a command is a wait for memory. The processor makes reads at the same
// time if little comes between them. So the machine reads a little of the records of several commands before
// it executes the first. That has no effect on the state.

const (
	// prefetchAtOnce is how many commands, keys or asks are read ahead.
	prefetchAtOnce = 32
	// Up to this many records fit into the caches of the processor.
	cachedRecords = 512
	cacheLine     = 64 // bytes
)

// expect notes that the value at a spot will be needed soon. Call prefetch after several.
func (t *table[V]) expect(at spot) {
	if t.len > cachedRecords {
		t.expected = append(t.expected, at)
	}
}

// expectKey is expect for the spot of a key.
func (t *table[V]) expectKey(key []byte) {
	if t.len > cachedRecords {
		t.expected = append(t.expected, t.spotOf(key))
	}
}

// prefetch reads the memory that editAt and putAt need for the expected spots. Each loop goes one pointer further.
func (t *table[V]) prefetch() {
	if len(t.expected) == 0 {
		return
	}
	var places [prefetchAtOnce]place
	var pages [prefetchAtOnce]*page[V]
	var numbers [prefetchAtOnce]uint
	var slots [prefetchAtOnce]*slot[V]
	spots, sum := t.expected[:min(len(t.expected), prefetchAtOnce)], uint32(0)
	for _, at := range spots {
		s := &t.shards[at.shard]
		sum += s.len + uint32(s.text.Len())
	}
	for i, at := range spots {
		places[i] = t.shards[at.shard].index.home(at.tag)
	}
	for i, at := range spots {
		if places[i] != 0 && places[i].tag() != at.tag {
			places[i] = t.shards[at.shard].index.tagged(at.tag)
		}
	}
	for i, at := range spots {
		s, n := &t.shards[at.shard], places[i].slot()
		if n < 0 {
			n = int(s.len) // a new key would go there
		}
		if numbers[i] = uint(n) % pageSlots; n < pageSlots*len(s.pages) {
			pages[i] = s.pages[uint(n)/pageSlots]
		}
	}
	for i, p := range pages[:len(spots)] {
		if p != nil {
			slots[i] = &p.slots[numbers[i]]
			sum += slots[i].tag + uint32(slots[i].key)
		}
	}
	for _, w := range slots[:len(spots)] {
		if w != nil && t.touch != nil {
			sum += t.touch(&w.value)
		}
	}
	for i, at := range spots {
		text := t.shards[at.shard].text.String()
		if places[i] != 0 {
			text = slots[i].key.in(text)
		}
		if end := len(text) - 1; end >= 0 {
			sum += uint32(text[max(0, end-cacheLine)] + text[end])
		}
	}
	t.read, t.expected = t.read+sum, t.expected[:0]
}

// readAhead prefetches the records of the next commands, of which so many are left. It returns after how
// many to call it again.
func (m *Machine) readAhead(left int) (commands int) {
	if left < 4 || m.records()+m.edges.len+m.answers.len <= cachedRecords {
		return left
	}
	r := &m.work.ahead
	*r = m.commands
	for commands < min(left, prefetchAtOnce) {
		if commands++; !m.expectCommand(r) {
			break
		}
	}
	for _, t := range tables {
		t.prefetch(&m.state)
	}
	return max(commands, prefetchAtOnce/4)
}

// expectCommand reads one command, see command.expect.
func (m *Machine) expectCommand(r *reader) bool {
	c := r.command()
	return c != nil && c.expect != nil && c.expect(m, r)
}

// touchAll reads a little of each cache line of a shard. If it were inlined, the compiler would drop the reads.
//
//go:noinline
func (s *shard[V]) touchAll(touch func(*V) uint32) (sum uint32) {
	for i, text := 0, s.text.String(); i < len(text); i += cacheLine {
		sum += uint32(text[i])
	}
	for _, p := range s.pages {
		for i := range p.slots {
			sum += p.slots[i].tag
		}
	}
	for n := 0; touch != nil && n < int(s.len); n++ {
		sum += touch(&s.slot(n).value)
	}
	return sum
}
