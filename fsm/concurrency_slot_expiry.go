package fsm

import (
	"encoding/binary"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// expireSlots releases up to maxRecords slots that were not renewed in time, and reports their requests to the
// limiter as failed.
func (e *concurrencyEngine) expireSlots(maxRecords int) {
	for ; maxRecords > 0 && e.slotExpiries.isDue(e.m.now); maxRecords-- {
		fence := e.slotExpiries.first()
		s := cow.Edit(e.slots, e.slotKey(fence))
		e.releaseSlot(fence, s, true)
	}
}

// slotDeadlines yields the fencing token and the expiry time of each slot.
func (e *concurrencyEngine) slotDeadlines(yield func(uint64, clock.Millis) bool) {
	for key, s := range cow.All(e.slots) {
		if !yield(binary.BigEndian.Uint64([]byte(key)), s.expiresAt) {
			return
		}
	}
}
