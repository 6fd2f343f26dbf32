package edge

import (
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
)

// The cluster of an edge may be a region, which must ask its parent for credits. It answers at once,
// and says when to ask again. The key is parked until then: its requests wait, and other keys go on.

// errParentUnreachable is left to the fail policy, like a coordinator that is away.
var errParentUnreachable = fmt.Errorf("%w: the region is cut off from its parent", ErrUnavailable)

// maxParkMillis bounds how long a key is parked, whatever the region says.
const maxParkMillis = 500 // ms

// A parkedKeys has the keys that wait for the parent. They count as queued.
type parkedKeys struct {
	keys  []*Key
	until clock.Nanos // when they ask again: one answer of the parent is about all of them
}

// park ends the part of a key in an exchange, and has it ask again later.
func (e *Edge) park(k *Key, p *tkcoordv1.Problem, now clock.Nanos) {
	k.outcomeUnknown = false
	if e.closing {
		e.complete(k, false)
		return
	}
	at := now + clock.Nanos(min(max(1, p.RetryAfterMs), maxParkMillis))*clock.Nanos(time.Millisecond)
	if len(e.parked.keys) == 0 || at < e.parked.until {
		e.parked.until = at
	}
	k.state.Store(stateQueued)
	e.parked.keys = append(e.parked.keys, k)
}

// unpark queues the parked keys if their time has come, and reports whether it did.
func (e *Edge) unpark(now clock.Nanos) bool {
	if len(e.parked.keys) == 0 || now < e.parked.until {
		return false
	}
	e.pending, e.parked = append(e.pending, e.parked.keys...), parkedKeys{}
	return true
}

// parentUnreachable reports whether the region could not decide about the key when it was last asked.
func (k *Key) parentUnreachable() bool {
	a := k.status.Load()
	return a != nil && a.err != nil && errors.Is(a.err, errParentUnreachable)
}
