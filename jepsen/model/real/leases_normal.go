package real

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
)

// normalise: holders that nobody speaks for are alike, whatever their numbers, and
// a deadline that has passed is like none.
func (r *leases) normalise() {
	r.ledger.normalise(r.state)
	slices.SortFunc(r.lost, compareLostHolders)
	if r.recall.Kind != escrow.NoRecall && r.now >= r.recall.End+escrow.ReportInterval {
		r.recall.End = r.window.Start // It no longer matters when the recall ended.
	}
	for i := range r.edges {
		e := &r.edges[i]
		if e.lease.until <= r.tick {
			e.lease.until = 0
		}
		r.dropDead(e)
		r.normaliseHolders(i)
		for incarnation := uint64(1); incarnation <= e.Incarnation; incarnation++ {
			r.rankSeqs(i, incarnation)
		}
		slices.SortFunc(e.requests, compareRequests)
		slices.SortFunc(e.responses, compareResponses)
	}
}

// dropDead drops the responses that would have no effect, whenever they arrived. A response can
// always be lost, so this omits no state. It drops responses to a session that the edge has left,
// and responses that add neither credits nor time. These can never become useful, because totals
// only grow, and so do deadlines unless all credits are returned.
func (r *leases) dropDead(e *edge) {
	switch r.w.Rule {
	case Increments, RollBack, LateReading, ReportFirst:
		return // in that case old responses do have an effect
	}
	l, mayReturn := &e.lease, r.returns > 0 || r.hasNotices
	for k := range e.responses {
		a := &e.responses[k]
		a.ttl = 0
		if a.until <= r.tick {
			a.until = 0
		}
	}
	e.responses = slices.DeleteFunc(e.responses, func(a responseMessage) bool {
		switch {
		case a.refused, a.back:
			return false
		case e.Session != 0 && a.session != e.Session:
			return true
		}
		return a.window < l.Window.Start ||
			a.window == l.Window.Start && a.granted <= l.Granted && (a.until == 0 || a.until <= l.until && !mayReturn)
	})
}

// mentions calls f with each place where a holder of the edge is mentioned,
// besides its record.
func (r *leases) mentions(i int, f func(*escrow.HolderID)) {
	e := &r.edges[i]
	f(&e.Session)
	r.asks(i, func(q *request) { f(&q.Session) })
	for k := range e.responses {
		f(&e.responses[k].session)
	}
}

// normaliseHolders: numbers of holders are compared and nothing else, so they may
// be counted in the order in which they are mentioned.
func (r *leases) normaliseHolders(i int) {
	e := &r.edges[i]
	names := [2 * holdersPerEdge]escrow.HolderID{}
	next := escrow.HolderID(1)
	rename := func(n *escrow.HolderID) {
		if *n == 0 {
			return
		}
		if names[*n] == 0 {
			names[*n] = next
			next++
		}
		*n = names[*n]
	}
	if e.record.exists {
		rename(&e.record.holder)
	} else {
		next = 2 // 1 is the holder of a session
	}
	slices.SortFunc(e.requests, compareRequests)
	slices.SortFunc(e.responses, compareResponses)
	r.mentions(i, rename)
}

// rankSeqs: the numbers of exchanges of one incarnation are compared and nothing
// else, so their ranks do. They count from 1, and from 0 if the record has the
// smallest, as it has when nothing of this incarnation was applied.
func (r *leases) rankSeqs(i int, incarnation uint64) {
	e := &r.edges[i]
	var places [2 * (maxInTransit + 4)]*uint64
	n, first := 0, uint64(1)
	r.asks(i, func(q *request) {
		if q.Incarnation == incarnation {
			places[n] = &q.Seq
			n++
		}
	})
	if x := &e.record; x.exists && x.incarnation == incarnation {
		if !slices.ContainsFunc(places[:n], func(p *uint64) bool { return *p <= x.seq }) {
			first = 0
		}
		places[n] = &x.seq
		n++
	}
	slices.SortFunc(places[:n], func(a, b *uint64) int { return cmp.Compare(*a, *b) })
	last, rank := uint64(0), first-1 // counts up from there, over 0
	for k, p := range places[:n] {
		if k == 0 || *p != last {
			last = *p
			rank++
		}
		*p = rank
	}
}

func compareLostHolders(a, b lostHolder) int {
	return cmp.Or(
		cmp.Compare(a.Granted, b.Granted), cmp.Compare(a.Returned, b.Returned), cmp.Compare(a.Used, b.Used),
		cmp.Compare(a.status, b.status), cmp.Compare(a.leaseEnd, b.leaseEnd),
	)
}

func compareRequests(a, b request) int {
	return cmp.Or(cmp.Compare(a.Incarnation, b.Incarnation), cmp.Compare(a.Seq, b.Seq))
}

func compareResponses(a, b responseMessage) int {
	return cmp.Or(
		cmp.Compare(order(a.refused), order(b.refused)), cmp.Compare(order(a.back), order(b.back)), cmp.Compare(a.session, b.session),
		cmp.Compare(a.window, b.window), cmp.Compare(a.granted, b.granted), cmp.Compare(a.until, b.until), cmp.Compare(a.ttl, b.ttl),
	)
}
