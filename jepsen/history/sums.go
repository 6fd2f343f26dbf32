package history

import (
	"time"

	"github.com/tkcoord/tkcoord/escrow"
)

// BucketWidth is how long one sum of admissions lasts. A shorter one makes larger
// files; a longer one loses more when a client is killed.
const BucketWidth = 5 * time.Millisecond

// A bucketKey identifies a sum. Its fields why and cost are zero for admissions.
type bucketKey struct {
	key    int
	window int64
	why    string
	cost   int64
}

// A sum accumulates one time bucket that has not been written yet.
type sum struct {
	start       Time // a multiple of BucketWidth
	units       int64
	times       int64
	first, last Time
	began       Time // the latest time at which a denied request began
	recorded    Time // the latest time at which an admission was added
	unplaced    bool // the instant of some admission in it is not known
}

// sums holds a Writer's unwritten time buckets, at most one for each bucketKey.
type sums struct{ open map[bucketKey]*sum }

func newSums() sums { return sums{make(map[bucketKey]*sum)} }

// add puts units into the slot of at, after writing the one before. An instant
// that comes late, because its goroutine was held up, goes into the slot that is
// open: first and last keep it. It returns the sum that it added to.
func (s sums) add(w *Writer, k bucketKey, units int64, at Time) *sum {
	known := at != 0
	if !known {
		at = w.now()
	}
	slot := at - at%Time(BucketWidth)
	o := s.open[k]
	if o != nil && slot > o.start {
		s.write(w, k, o)
		o = nil
	}
	if o == nil {
		o = &sum{start: slot, first: at, last: at}
		s.open[k] = o
	}
	o.units += units
	o.times++
	o.unplaced = o.unplaced || !known
	o.first, o.last = min(o.first, at), max(o.last, at)
	return o
}

// flush writes the slots that are over at now.
func (s sums) flush(w *Writer, now Time) {
	for k, o := range s.open {
		if now-o.start >= Time(BucketWidth) {
			s.write(w, k, o)
			delete(s.open, k)
		}
	}
}

func (s sums) write(w *Writer, k bucketKey, o *sum) {
	if k.why != "" {
		w.put(line{
			Denied: &Denied{Key: k.key, Reason: k.why, Cost: escrow.Credits(k.cost), Count: o.times, First: o.first, Began: o.began},
		})
		return
	}
	last := o.last
	if o.unplaced {
		last = 0
	}
	w.put(line{Admitted: &Admitted{
		Key: k.key, Window: escrow.Millis(k.window), Units: escrow.Credits(o.units), Count: o.times, First: o.first, Last: last,
		Recorded: o.recorded,
	}})
}
