package real

import "github.com/tkcoord/tkcoord/clock"

const million = 1_000_000

// Time configures the clocks of a World.
type Time struct {
	// Beat is the real time between two ticks, in ms. A clock advances in it by
	// Beat·(1±Drift). Slew lets a leader run faster or slower than its clock.
	Beat        clock.Millis
	Drift, Slew clock.PPM
}

// reading is what a process's monotonic clock shows after so many ticks.
func (t *Time) reading(fast bool, tick int) clock.Nanos {
	rate := million - int64(t.Drift)
	if fast {
		rate = million + int64(t.Drift)
	}
	return clock.Nanos(int64(tick) * int64(t.Beat) * rate) // ms·10⁻⁶ is ns
}

// rates are the cluster's assumptions about clocks, which hold here.
func (t *Time) rates() clock.Rates { return clock.Rates{Drift: t.Drift, Slew: t.Slew} }

// ticks returns how many ticks it takes until a fast clock has passed a span, and
// one more.
func (t *Time) ticks(span clock.Millis) int {
	fast := int(t.Beat) * (million + int(t.Drift))
	return (int(span)*million+fast-1)/fast + 1
}

// A node is a process that can lead.
type node struct {
	fast   bool
	fresh  bool         // it has applied the newest entry and noted it
	source clock.State  // of its clock.Source
	stamp  clock.Millis // it stamps no less than this
}

// A cluster is its nodes at one instant. They have the same state machine once they
// have applied the same entries, so there is one for all, at the end of the log. A
// node that has not applied the newest entry differs in one thing that matters: it
// has not noted its clock.
type cluster struct {
	time   *Time
	tick   int // real time
	nodes  []node
	leader int // index into nodes, -1 if nobody leads
}

// at is what the node's monotonic clock shows.
func (c *cluster) at(n *node) clock.Nanos { return c.time.reading(n.fast, c.tick) }

// shown is the cluster clock of a node now: what a stamp made by it would be.
func (c *cluster) shown(n *node) clock.Millis {
	src := clock.SourceOf(n.source)
	return max(src.At(c.at(n)), n.stamp)
}

// leading is the leader's cluster clock now.
func (c *cluster) leading() clock.Millis { return c.shown(&c.nodes[c.leader]) }

// note has a node apply the log up to its end, where the state machine's clock
// shows now, and note the newest pair. Applying it entry by entry would note more
// pairs, of which only the newest is ever used.
func (c *cluster) note(n *node, now clock.Millis) {
	src := clock.SourceOf(n.source)
	src.RecordApplied(now, c.at(n))
	n.source, n.fresh = src.State(), true
}

// committed reports that an entry was: nobody has applied it yet.
func (c *cluster) committed() {
	for i := range c.nodes {
		c.nodes[i].fresh = false
	}
}

// elect makes a node lead. It should have applied everything committed, which is
// what it waits for with its barrier. With ahead its clock continues that much
// later than it should.
func (c *cluster) elect(p int, ahead clock.Millis) {
	c.follow()
	n := &c.nodes[p]
	src := clock.SourceOf(n.source)
	if ahead != 0 {
		src.RecordApplied(src.At(c.at(n))+ahead, c.at(n))
	}
	src.BecomeLeader()
	n.source = src.State()
	c.leader = p
}

// follow ends leadership.
func (c *cluster) follow() {
	if c.leader < 0 {
		return
	}
	n := &c.nodes[c.leader]
	src := clock.SourceOf(n.source)
	src.BecomeFollower()
	n.source = src.State()
	c.leader = -1
}

// crash has a node lose what it had in memory: the pair, and its leadership. The
// log is on disk, so it applies that again.
func (c *cluster) crash(p int) {
	if c.leader == p {
		c.follow()
	}
	n := &c.nodes[p]
	n.source, n.fresh, n.stamp = clock.State{}, false, 0
}

// steer sets the leader's slew, which is within ±limit.
func (c *cluster) steer(slew, limit clock.PPM) {
	n := &c.nodes[c.leader]
	src := clock.SourceOf(n.source)
	src.Steer(clock.Millis(slew)*million, limit, c.at(n))
	n.source = src.State()
}

// normaliseNodes brings them into normal form: a pair that a node must note again
// before it may lead is never used, unless stale, and a follower runs from its
// newest pair only. A clock that is not slewed goes on in the same way from any
// point that it has passed. Now is the clock of the state machine, and elections
// is whether there can be any more.
func (c *cluster) normaliseNodes(now clock.Millis, elections, stale bool) {
	for i := range c.nodes {
		n := &c.nodes[i]
		at := c.at(n)
		if !elections {
			c.forget(i, now)
		}
		if !n.fresh && !stale {
			n.source.Newest = clock.Sample{}
		}
		if c.leader != i {
			n.source.Base = clock.Sample{}
		}
		if n.source.Slew == 0 {
			n.source.Base = advance(n.source.Base, at)
		}
		n.source.Newest = advance(n.source.Newest, at) // slew starts at 0 when it leads
	}
}

// forget: once there are no elections any more, a node that does not lead never
// will, and the leader needs its newest pair only if a step is in the log that
// carries its clock forward.
func (c *cluster) forget(i int, now clock.Millis) {
	n := &c.nodes[i]
	switch {
	case c.leader != i:
		*n = node{fast: n.fast, fresh: true}
	case now <= c.leading():
		n.fresh, n.source.Newest = true, clock.Sample{}
	}
}

// advance moves a pair along its clock to the newest whole millisecond before
// at.
func advance(p clock.Sample, at clock.Nanos) clock.Sample {
	if p == (clock.Sample{}) {
		return p
	}
	d := at - p.At
	return clock.Sample{Now: p.Now + clock.Millis(d/clock.NanosPerMilli), At: at - d%clock.NanosPerMilli}
}

// serializeNode writes or reads the i-th node. The leader must be none before the first is
// read.
func (c *cluster) serializeNode(f *codec, i int) {
	n := &c.nodes[i]
	leads := c.leader == i
	f.bits(&n.fast, &n.fresh, &leads, &n.source.Leading)
	if f.reading && leads {
		c.leader = i
	}
	at := c.at(n)
	f.pair(&n.source.Newest, at)
	f.pair(&n.source.Base, at)
	num(f, &n.source.Slew)
	f.instant(&n.stamp)
}
