package share_test

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow"
)

// An edge runs requests, and queues those that exceed its share. It reports every second, and
// sooner if it owes a report or wants more. It claims its whole recent peak, as a region does.
type edge struct {
	f          *fleet
	h          share.Holding
	demand     share.Demand
	every      clock.Nanos // the mean time between two requests; 0 for no requests
	work       clock.Nanos // the mean duration of a request
	maxWaiting int         // how many requests may wait
	waiting    int
	refused    int // since the last report

	seq            uint64
	sent           clock.Nanos
	reportInFlight bool // true while a report is in flight
	again          bool
	planned        bool

	admitted int
	fences   int // how often the deadline passed with requests in flight
}

// join adds an edge that receives load requests per second.
func (f *fleet) join(load float64, work clock.Nanos, maxWaiting int) *edge {
	e := &edge{f: f, h: share.Holding{Holder: escrow.HolderID(len(f.edges) + 1)}, work: work, maxWaiting: maxWaiting}
	f.edges = append(f.edges, e)
	if load > 0 {
		e.every = clock.Nanos(float64(second) / load)
		e.arrive()
	}
	e.report()
	e.tick()
	return e
}

func (e *edge) tick() {
	e.f.after(second, func() {
		e.demand.Rotate(e.busy())
		e.report()
		e.tick()
	})
}

func (e *edge) arrive() {
	e.f.after(e.f.about(e.every), func() {
		if e.every > 0 {
			e.offer()
			e.arrive()
		}
	})
}

// busy is how many requests the edge would have in flight now if it could.
func (e *edge) busy() int64 { return e.h.Word.InUse() + int64(e.waiting+e.refused) }

// offer simulates the arrival of one request.
func (e *edge) offer() {
	if e.waiting < e.maxWaiting {
		e.waiting++
	} else if !e.start() {
		e.refused++
	}
	e.demand.Observe(e.busy())
	e.next()
}

func (e *edge) start() bool {
	if !e.h.Take(e.f.now, 1) {
		return false
	}
	e.admitted++
	fences := e.fences
	e.f.begin(e.work, func() {
		if fences == e.fences { // else it was cancelled
			e.h.Word = e.h.Word.Free(1)
			e.f.end()
			e.next()
		}
	})
	return true
}

// fence cancels what is in flight if the deadline has passed.
func (e *edge) fence() {
	if n := e.h.Word.InUse(); n > 0 && e.f.now >= e.h.Deadline {
		e.h.Word = e.h.Word.Free(n)
		e.f.use -= int(n)
		e.fences++
	}
}

// next starts waiting requests, and sends a report if one is useful.
func (e *edge) next() {
	for e.waiting > 0 && e.start() {
		e.waiting--
	}
	want := e.demand.Want()
	wantsMore, wait := want > max(e.h.Word.Share(), e.h.LastReport.Want), e.sent+50*milli-e.f.now
	if want >= 2*e.h.LastReport.Want {
		wait = 0
	}
	switch {
	case e.h.OwesReport(), wantsMore && wait <= 0:
		e.report()
	case wantsMore && !e.planned:
		e.planned = true
		e.f.after(wait, func() { e.planned = false; e.next() })
	}
}

// report sends a report to the owner. One report is in flight at a time, and it times out after a
// second.
func (e *edge) report() {
	if e.reportInFlight {
		e.again = true
		return
	}
	f := e.f
	e.seq++
	seq, use := e.seq, e.h.Report(e.seq, e.demand.Want())
	sent := f.now
	e.reportInFlight, e.again, e.sent, e.refused = true, false, sent, 0
	over := func() {
		if e.reportInFlight && e.seq == seq {
			e.reportInFlight = false
			if e.again {
				e.report()
			}
			e.next()
		}
	}
	f.after(second, over)
	f.message(f.trip+f.commit, func() {
		var s share.Share
		f.entry(func(t *share.Env) { s = f.pool.ApplyReport(t, e.h.Holder, use, ttl) })
		f.message(f.trip, func() {
			e.h.ApplyResponse(s, seq, sent, terms)
			f.after(e.h.Deadline-f.now, e.fence)
			over()
		})
	})
}
