package share

import "math"

// A Word packs a share and the in-flight count into the two halves of 64 bits. A holder keeps it in
// one atomic variable, so that checking the share and counting a request are a single operation.
// With two steps, the share could be lowered and acknowledged between the check and the increment.
type Word uint64

// MaxShare is the largest share that a Word can represent.
const MaxShare = math.MaxUint32

// Share returns how many requests may be in flight.
func (w Word) Share() int64 { return int64(w >> 32) }

// InUse returns the number of requests in flight. It can exceed Share for a while after the share
// was lowered.
func (w Word) InUse() int64 { return int64(uint32(w)) }

// Take returns w with n > 0 more requests in flight, or false if they would exceed the share.
func (w Word) Take(n int64) (Word, bool) {
	if n > w.Share()-w.InUse() {
		return w, false
	}
	return w + Word(n), true
}

// Free returns w with n fewer requests in flight. n must be at most InUse.
func (w Word) Free(n int64) Word { return w - Word(n) }

// WithShare returns w with the given share, at most MaxShare, and the same in-flight count.
func (w Word) WithShare(share int64) Word { return Word(share)<<32 | Word(uint32(w)) }
