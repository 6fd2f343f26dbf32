package regions

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

const (
	ms         = time.Millisecond
	window     = 5 * time.Second
	limit      = 300
	largeLimit = 2000
	fallback   = 60
	anyRegion  = -1
)

var policies = fmt.Appendf(nil, `version: 2
policies:
  batch8: { strategy: fixedWindow, limit: %d, period: %v, leasing: { batch: 8 }, fleetLeases: true, failOpen: false }
  batch16: { strategy: fixedWindow, limit: %[1]d, period: %[2]v, leasing: {}, fleetLeases: true, failOpen: false }
  large: { strategy: fixedWindow, limit: %[3]d, period: %[2]v }
  fallback: { limit: %[1]d, period: %[2]v, leasing: { batch: 8 }, failOpen: false, fallback: { limit: %[4]d, period: %[2]v } }
`, limit, window, largeLimit, fallback)

// skewed divides requests among three regions as the reference does: evenly at 0, all to the first at 1.
func skewed(total int, skew float64) [3]int {
	cold := int(math.Round(float64(total) * (1 - skew) / 3))
	return [3]int{total - 2*cold, cold, cold}
}

// A load is requests for one new key. Read its results after lab.work has ended.
type load struct {
	decider decider
	policy  string
	windows int
	demand  [3]int // requests in each window, by region
	// They come at random instants, and none waits for another. Unless:
	inTurn bool // one after the other from the start of the window, region by region
	moves  bool // in the middle of each window each region's demand goes on to the next one

	start int64 // of the first window, in Unix ms
	trips int   // see lab.run

	mu       sync.Mutex // guards requests
	requests []request
}

type request struct {
	region int
	took   time.Duration
	end    int64 // see decider
}

// run sends a load from the next window on, and counts the root's trips until its last window ends.
func (l *lab) run(d *load) *load {
	begin := l.nextWindow()
	l.until(begin)
	before := l.trips()
	l.until(l.send(begin, d))
	d.trips = l.trips() - before
	return d
}

// send starts a load, and returns when its last window will end.
func (l *lab) send(begin time.Time, d *load) time.Time {
	l.loads, d.start = append(l.loads, d), begin.Add(l.ahead).UnixMilli()
	key, random := fmt.Sprint(l.name, len(l.loads)), rand.New(rand.NewPCG(1, uint64(len(l.loads))))
	one := func(at time.Time, region int) {
		if !l.until(at) {
			return
		}
		sent := time.Now()
		end := d.decider(region, d.policy, key)
		r := request{region, time.Since(sent), end}
		d.mu.Lock()
		defer d.mu.Unlock()
		d.requests = append(d.requests, r)
	}
	var regions []int
	for region, n := range d.demand {
		regions = append(regions, slices.Repeat([]int{region}, n)...)
	}
	for w := range d.windows {
		from := begin.Add(time.Duration(w) * window)
		if d.inTurn {
			l.work.Go(func() {
				for _, region := range regions {
					one(from.Add(100*ms), region) // the reference waits as long
				}
			})
			continue
		}
		for _, region := range regions {
			after := time.Duration(random.Int64N(int64(window)))
			if d.moves {
				region = (region + w + int(2*after/window)) % len(d.demand)
			}
			l.work.Go(func() { one(from.Add(after), region) })
		}
	}
	return begin.Add(time.Duration(d.windows) * window)
}

// limit returns the most that may be admitted in one window.
func (d *load) limit() int {
	switch d.policy {
	case "large":
		return largeLimit
	case "fallback": // One region is cut off.
		return limit + fallback
	}
	return limit
}

// admitted counts the admissions of a region by the end of their window.
func (d *load) admitted(region int) map[int64]int {
	all := make(map[int64]int)
	for _, r := range d.requests {
		if r.end != 0 && (region == anyRegion || r.region == region) {
			all[r.end]++
		}
	}
	return all
}

// in returns those of one window, counted from 0.
func (d *load) in(w, region int) int {
	return d.admitted(region)[d.start+int64(w+1)*window.Milliseconds()]
}

// used returns the part of the limit that was admitted. A request that slips into the window after the last does not count.
func (d *load) used() float64 {
	n := 0
	for w := range d.windows {
		n += d.in(w, anyRegion)
	}
	return float64(n) / float64(d.windows*d.limit())
}

// took returns a percentile of the times of admitted requests, in ms. Denials are mostly quicker.
func (d *load) took(percent int) float64 {
	var all []time.Duration
	for _, r := range d.requests {
		if r.end != 0 {
			all = append(all, r.took)
		}
	}
	slices.Sort(all)
	if len(all) == 0 {
		return math.NaN()
	}
	return float64(all[(len(all)-1)*percent/100]) / float64(ms)
}

func (d *load) denied() (n int) {
	for _, r := range d.requests {
		if r.end == 0 {
			n++
		}
	}
	return n
}

// String returns a cell of a table.
func (d *load) String() string { return fmt.Sprintf("%.3f, %d", d.used(), d.trips) }
