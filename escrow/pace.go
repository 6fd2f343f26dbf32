package escrow

import "github.com/tkcoord/tkcoord/clock"

// A crash costs a customer the credits that were leased, and under a calendar period that loss is a part of what the customer has
// paid for. An edge, a node or a region therefore leases such a key only while the key is busy at that holder. Holders that cannot
// do without credits are exempt.

const (
	// BusyRate is the number of requests a second from which a key is busy, whatever the requests cost.
	BusyRate = 50
	// busySeconds is in how many consecutive seconds a key must reach BusyRate, so that a burst does not make it busy.
	busySeconds = 3
	// PaceInterval is the time over which a busy key must average half of BusyRate to stay busy.
	PaceInterval = 5 * second

	second clock.Nanos = 1000 * clock.NanosPerMilli
)

// A Pace finds out whether one key is busy at one holder. The zero Pace is that of a key without requests.
type Pace struct {
	// requests is the number of requests after since, on the holder's clock.
	since    clock.Nanos
	requests int64
	// fullSeconds is the number of consecutive seconds up to since in which the key has reached BusyRate.
	fullSeconds uint8
	isBusy      bool
}

// Add counts n >= 0 requests that have arrived since the previous call. A holder must call it at least once in each PaceInterval
// while the key is busy, even without requests.
func (p *Pace) Add(now clock.Nanos, n int64) {
	p.requests += n
	elapsed := now - p.since
	reaches := func(rate int64, span clock.Nanos) bool {
		return p.requests*1000 >= rate*int64(span/clock.NanosPerMilli)
	}
	switch {
	case p.isBusy:
		if elapsed >= PaceInterval {
			*p = Pace{since: now, isBusy: reaches(BusyRate/2, elapsed)}
		}
	case p.fullSeconds == busySeconds-1 && reaches(BusyRate, max(elapsed, second)): // The last second need not be over.
		*p = Pace{since: now, isBusy: true}
	case elapsed < second:
	case reaches(BusyRate, elapsed):
		*p = Pace{since: now, fullSeconds: p.fullSeconds + 1}
	default:
		*p = Pace{since: now}
	}
}

// IsRising reports whether the key is not busy yet, but has reached BusyRate in the latest second. Its Pace must then be kept.
func (p *Pace) IsRising() bool { return p.fullSeconds > 0 }

// IsBusy reports whether the key was busy at the latest call of Add.
func (p *Pace) IsBusy() bool { return p.isBusy }
