package guard

import (
	"encoding/binary"
	"sync"
)

// messagePrefixLen is the length of the flag and the size that precede each gRPC message.
const messagePrefixLen = 5

// chargeUnit is the granularity in bytes with which incomplete requests are charged. Connections whose
// requests are small therefore never touch the shared pool.
const chargeUnit = 64 << 10

// incompleteRequests counts the bytes that gRPC has buffered for the messages of one connection that
// have not arrived completely. The gate sees only complete messages, and a client interleaves its
// messages, so a thousand large requests would all be in memory before the first one reaches the
// gate. gRPC does not expose this number, so incompleteRequests follows the frames that gRPC reads.
// It is safe for concurrent use.
type incompleteRequests struct {
	// isStranger reports whether the connection is still under Guard.strangers, which then bounds its bytes instead of charge.
	isStranger func() bool
	// charge adds n bytes to the connection's account, or fails and adds nothing. A negative n never fails.
	charge func(n int) error

	mu sync.Mutex // guards the fields below
	// streams has an entry for each stream on which the client may still send data. It is nil after close.
	streams map[uint32]incompleteMessage
	// bytes is the sum of the streams' received fields, and charged is what charge has accepted for it.
	bytes, charged int
	frames         frameScanner
}

// An incompleteMessage is the position of a stream within its current message.
type incompleteMessage struct {
	prefix [messagePrefixLen]byte
	// received counts the bytes of the message so far, including its prefix.
	received int
	// opaque is true once the stream has used padding, which no gRPC client does. All its further
	// data then counts as incomplete.
	opaque bool
	// compressed is true once a message of the stream was compressed.
	compressed bool
}

func newIncompleteRequests(isStranger func() bool, charge func(n int) error) *incompleteRequests {
	return &incompleteRequests{
		isStranger: isStranger, charge: charge, streams: make(map[uint32]incompleteMessage), frames: newClientScanner(),
	}
}

// advance follows the bytes that were read from the connection. It fails if the connection's
// incomplete requests exceed what its caller may hold.
func (r *incompleteRequests) advance(p []byte) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	for len(p) > 0 && r.streams != nil {
		f, rest, ok := r.frames.scan(p)
		if ok {
			r.applyFrame(f)
		}
		p = rest
	}
	return r.settle()
}

// applyFrame processes a piece of one of the client's frames.
func (r *incompleteRequests) applyFrame(f framePiece) {
	m, open := r.streams[f.stream]
	switch {
	case f.endsStream():
		r.remove(f.stream)
	case f.kind == frameHeaders && !open:
		r.streams[f.stream] = incompleteMessage{}
	case f.kind == frameData && open:
		r.bytes -= m.received
		m.advance(f)
		r.bytes += m.received
		r.streams[f.stream] = m
	}
}

// advance follows a piece of one of the stream's DATA frames.
func (m *incompleteMessage) advance(f framePiece) {
	m.opaque = m.opaque || f.flags&flagPadded != 0
	data := f.payload
	for len(data) > 0 && !m.opaque {
		if m.received < messagePrefixLen {
			n := copy(m.prefix[m.received:], data)
			m.received, data = m.received+n, data[n:]
			if m.received < messagePrefixLen {
				return
			}
		}
		m.compressed = m.compressed || m.prefix[0] != 0
		missing := messagePrefixLen + int64(binary.BigEndian.Uint32(m.prefix[1:])) - int64(m.received)
		if int64(len(data)) < missing {
			break
		}
		m.received, data = 0, data[missing:]
	}
	m.received += len(data)
}

func (r *incompleteRequests) remove(id uint32) {
	r.bytes -= r.streams[id].received
	delete(r.streams, id)
}

// settle brings the charge up to date.
func (r *incompleteRequests) settle() error {
	n := r.bytes/chargeUnit*chargeUnit - r.charged
	if n == 0 || r.isStranger() {
		return nil
	}
	if err := r.charge(n); err != nil {
		return err
	}
	r.charged += n
	return nil
}

// reset forgets a stream that the server has reset.
func (r *incompleteRequests) reset(id uint32) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.remove(id)
	_ = r.settle() // If it fails, so does the next call of advance, which ends the connection.
}

// close releases the charge.
func (r *incompleteRequests) close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.streams, r.bytes = nil, 0
	_ = r.settle() // Releasing cannot fail.
}
