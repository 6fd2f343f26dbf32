package fsm

import (
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"strconv"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// SlotTTL is for how many ms, on the cluster clock, a slot is held after the Admit that took it,
// and after each Heartbeat that renews it.
const SlotTTL clock.Millis = 2000

// maxInflight caps heldSlot.inflightAtStart.
const maxInflight = 1_000_000

// A heldSlot is the right of one client to have one request in flight. It is stored under its
// fencing token.
type heldSlot struct {
	// nonce is the random part of the lease id, which keeps other clients from guessing the id.
	nonce [16]byte
	// limitID is the id of the policy's concurrencyLimit.
	limitID uint32
	// inflightAtStart is the load when the slot was taken: the held slots, including this one, plus
	// an estimate of the requests in flight under the shares of edges. It excludes permits.
	inflightAtStart int64
	// start is when the slot was taken, on the cluster clock.
	start clock.Millis
	// expiresAt is when the slot is reclaimed unless it is renewed, on the cluster clock.
	expiresAt clock.Millis
	// caller is the caller against whose part of the maximum state size the slot counts.
	caller bound.Owner
	// perKey is true if the slot counts against the limit of key only. Otherwise key is "".
	perKey bool
	key    string
	// revoked is true if a Revoke has ended the renewals of the slot.
	revoked bool
}

// keySlots counts the slots of one concurrency limit that have perKey set.
type keySlots struct {
	total int64
	byKey map[string]int64
}

// countKeySlot updates e.keySlots after a slot was added (delta is 1) or removed (delta is -1).
func (e *concurrencyEngine) countKeySlot(s *heldSlot, delta int64) {
	if !s.perKey {
		return
	}
	slots := e.keySlots[s.limitID]
	if slots.byKey == nil {
		slots.byKey = make(map[string]int64)
	}
	slots.total += delta
	slots.byKey[s.key] += delta
	if slots.byKey[s.key] == 0 {
		delete(slots.byKey, s.key)
	}
	e.keySlots[s.limitID] = slots
	if slots.total == 0 {
		delete(e.keySlots, s.limitID)
	}
}

// recountKeySlots rebuilds e.keySlots from the slots table.
func (e *concurrencyEngine) recountKeySlots() {
	clear(e.keySlots)
	if e.slots.Len() == 0 {
		return
	}
	for _, s := range cow.All(e.slots) {
		e.countKeySlot(s, 1)
	}
}

// slotTable describes the table of held slots.
var slotTable = tableSpec[heldSlot]{
	name: "slot", record: recordSlot, shards: edgeShards,
	table:       func(s *state) **cow.Table[heldSlot] { return &s.concurrency.slots },
	append:      func(b []byte, key string, s *heldSlot) []byte { return appendSlot(append(b, key...), s) },
	read:        func(_ *loader, r *reader) ([]byte, *heldSlot) { return r.fixed(8), r.slot() },
	validate:    func(m *Machine, key string, s *heldSlot) error { return m.concurrency.checkSlot(key, s) },
	owner:       func(s *heldSlot) uint32 { return s.limitID },
	tally:       func(c *counters, _ *heldSlot) { c.states++ },
	size:        (*heldSlot).size,
	attribution: func(s *heldSlot) attribution { return attributeToCaller(s.caller) },
	onClockStep: func(s *heldSlot, before, now clock.Millis) {
		s.start, s.expiresAt = s.start+now-before, s.expiresAt+now-before
	},
	image: images[heldSlot](func(img *Image) []SlotImage { return img.Slots }),
	hooks: hooks{
		rebuild: func(m *Machine) {
			m.concurrency.slotExpiries.rebuild(m.concurrency.slotDeadlines)
			m.concurrency.recountKeySlots()
		},
		shift: func(m *Machine, step clock.Millis) { m.concurrency.slotExpiries.shift(step) },
		check: func(m *Machine) error { return m.concurrency.slotExpiries.check(m.concurrency.slotDeadlines) },
	},
}

// The fencing token of a slot consists of the index of the log entry that created the slot,
// followed by the position of the command in that entry. So each token is larger than all earlier
// ones.
const (
	positionBits = 12 // enough for MaxBatchCmds positions
	// maxIndex is the largest log index that fits into a fencing token.
	maxIndex = 1<<(64-positionBits) - 1
)

// leaseID returns the id by which a client names a slot: the fencing token and the nonce in
// hexadecimal, separated by a hyphen.
func leaseID(fence uint64, nonce [16]byte) string {
	b := make([]byte, 0, 16+1+2*len(nonce))
	b = strconv.AppendUint(b, fence, 16)
	b = append(b, '-')
	return string(hex.AppendEncode(b, nonce[:]))
}

// slotKey builds the table key of a slot in the scratch buffer e.key.
func (e *concurrencyEngine) slotKey(fence uint64) []byte {
	e.key = binary.BigEndian.AppendUint64(e.key[:0], fence)
	return e.key
}

// parseLeaseID is the inverse of leaseID. It reports false for any other text.
func parseLeaseID(id []byte) (fence uint64, nonce [16]byte, ok bool) {
	digits := len(id) - 1 - 2*len(nonce)
	if digits < 1 || id[digits] != '-' || id[0] == '0' {
		return 0, nonce, false
	}
	for _, c := range id[:digits] {
		n := unhex(c)
		if n > 15 || fence >= 1<<60 {
			return 0, nonce, false
		}
		fence = fence<<4 | uint64(n)
	}
	for i := range nonce {
		hi, lo := unhex(id[digits+1+2*i]), unhex(id[digits+2+2*i])
		if hi > 15 || lo > 15 {
			return 0, nonce, false
		}
		nonce[i] = hi<<4 | lo
	}
	return fence, nonce, true
}

// findSlot returns the slot with the given lease id for writing, and its fencing token. The slot is
// nil if the id is malformed or names no held slot. findSlot releases a slot that is overdue.
func (e *concurrencyEngine) findSlot(id []byte) (fence uint64, s *heldSlot) {
	fence, nonce, ok := parseLeaseID(id)
	if !ok {
		return 0, nil
	}
	s = cow.Edit(e.slots, e.slotKey(fence))
	if s == nil || s.nonce != nonce {
		return 0, nil
	}
	if s.expiresAt <= e.m.now {
		e.releaseSlot(fence, s, true)
		return 0, nil
	}
	return fence, s
}

// unhex returns the value of a lower-case hexadecimal digit, and 255 for any other byte.
func unhex(c byte) byte {
	switch {
	case '0' <= c && c <= '9':
		return c - '0'
	case 'a' <= c && c <= 'f':
		return c - 'a' + 10
	}
	return 255
}

// addSlot stores a slot that the current command has taken, and returns its fencing token.
func (e *concurrencyEngine) addSlot(s *heldSlot) uint64 {
	fence := e.m.index<<positionBits | uint64(e.m.position)
	s.caller = e.m.bounds.currentCaller()
	cow.Put(e.slots, e.slotKey(fence), s)
	e.countKeySlot(s, 1)
	e.slotExpiries.set(fence, s.expiresAt)
	return fence
}

// These are the optional fields of a slot's record.
const (
	tagSlotPerKey fieldTag = iota + 1
	tagSlotKey
	tagSlotRevoked
)

func appendSlot(b []byte, s *heldSlot) []byte {
	b = append(b, s.nonce[:]...)
	b = binary.AppendUvarint(b, uint64(s.limitID))
	b = binary.AppendUvarint(b, uint64(s.inflightAtStart))
	b = binary.AppendUvarint(b, uint64(s.start))
	b = appendCaller(binary.AppendUvarint(b, uint64(s.expiresAt)), s.caller)
	b = appendStringField(appendFlagField(b, tagSlotPerKey, s.perKey), tagSlotKey, s.key)
	return appendFlagField(b, tagSlotRevoked, s.revoked)
}

func (r *reader) slot() *heldSlot {
	return &heldSlot{
		nonce: r.nonce(), limitID: r.id(), inflightAtStart: int64(r.count(maxInflight)), start: r.millis(),
		expiresAt: clock.Millis(r.count(uint64(clock.MaxInstant + SlotTTL))), caller: r.caller(),
		perKey: r.hasField(tagSlotPerKey), key: string(r.bytesField(tagSlotKey, MaxKeyLen)), revoked: r.hasField(tagSlotRevoked),
	}
}

func (e *concurrencyEngine) checkSlot(key string, s *heldSlot) error {
	fence := binary.BigEndian.Uint64([]byte(key))
	switch {
	case fence>>positionBits == 0 || fence>>positionBits > e.m.index:
		return fmt.Errorf("slot %x was taken by an entry to come, after %d", fence, e.m.index)
	case s.start > e.m.now || s.expiresAt > e.m.now+SlotTTL:
		return fmt.Errorf("slot %x from %d to %d has not begun or lasts too long at %d", fence, s.start, s.expiresAt, e.m.now)
	case s.inflightAtStart < 1:
		return fmt.Errorf("slot %x has an in-flight count of %d, want at least 1", fence, s.inflightAtStart)
	case s.limitID == 0 || s.limitID >= e.m.nextPolicy:
		return fmt.Errorf("slot %x: id %d was never assigned", fence, s.limitID)
	}
	if p := e.m.owner(s.limitID); !p.hasConcurrencyLimit(s.limitID) {
		return fmt.Errorf("slot %x: id %d is not that of a concurrency limit", fence, s.limitID)
	}
	return nil
}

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
