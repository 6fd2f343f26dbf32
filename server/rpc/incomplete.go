package rpc

import (
	"encoding/binary"
	"sync"
)

// The parts of HTTP/2 (RFC 9113) and of gRPC's framing that incompleteRequests needs.
const (
	clientPrefaceLen = 24
	frameData        = 0x0
	frameResetStream = 0x3
	flagEndStream    = 0x1
	flagPadded       = 0x8
	// messagePrefixLen is the length of the flag and the size that precede each gRPC message.
	messagePrefixLen = 5
)

// chargeUnit is the granularity in bytes with which incomplete requests are charged. Connections whose
// requests are small therefore never touch the shared pool.
const chargeUnit = 64 << 10

// incompleteRequests counts the bytes that gRPC has buffered for the messages of one connection that
// have not arrived completely. The gate sees only complete messages, and a client interleaves its
// messages, so a thousand large requests would all be in memory before the first one reaches the
// gate. gRPC does not expose this number, so incompleteRequests follows the frames that gRPC reads.
// It is safe for concurrent use.
type incompleteRequests struct {
	// charge adds n bytes to the connection's account, or fails and adds nothing. A negative n never fails.
	charge func(n int) error

	mu sync.Mutex // guards the fields below
	// streams has an entry for each stream on which the client may still send data. It is nil after close.
	streams map[uint32]incompleteMessage
	// bytes is the sum of the streams' received fields, and charged is what charge has accepted for it.
	bytes, charged int

	// header holds headerLen bytes of the current frame's header, and payloadLeft bytes follow it.
	header                 [frameHeaderLen]byte
	headerLen, payloadLeft int
}

// An incompleteMessage is the position of a stream within its current message.
type incompleteMessage struct {
	prefix [messagePrefixLen]byte
	// received counts the bytes of the message so far, including its prefix.
	received int
	// opaque is true once the stream has used padding, which no gRPC client does. All its further
	// data then counts as incomplete.
	opaque bool
}

func newIncompleteRequests(charge func(n int) error) *incompleteRequests {
	r := &incompleteRequests{charge: charge, streams: make(map[uint32]incompleteMessage)}
	// The preface is skipped like the payload of a frame that belongs to no stream.
	r.headerLen, r.payloadLeft = frameHeaderLen, clientPrefaceLen
	return r
}

// advance follows the bytes that were read from the connection. It fails if the connection's
// incomplete requests exceed what its caller may hold.
func (r *incompleteRequests) advance(p []byte) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	for len(p) > 0 && r.streams != nil {
		if r.headerLen < frameHeaderLen {
			n := copy(r.header[r.headerLen:], p)
			r.headerLen, p = r.headerLen+n, p[n:]
			if r.headerLen < frameHeaderLen {
				break
			}
			r.payloadLeft = int(r.header[0])<<16 | int(r.header[1])<<8 | int(r.header[2])
		}
		n := min(r.payloadLeft, len(p))
		r.payloadLeft -= n
		r.applyFrame(p[:n])
		p = p[n:]
		if r.payloadLeft == 0 {
			r.headerLen = 0
		}
	}
	return r.settle()
}

// applyFrame processes a piece of the current frame's payload.
func (r *incompleteRequests) applyFrame(payload []byte) {
	kind, flags, id := r.header[3], r.header[4], streamIDOf(&r.header)
	m, open := r.streams[id]
	switch {
	case kind == frameResetStream, kind <= frameHeaders && flags&flagEndStream != 0 && r.payloadLeft == 0:
		r.remove(id)
	case kind == frameHeaders && !open:
		r.streams[id] = incompleteMessage{}
	case kind == frameData && open:
		r.bytes -= m.received
		m.opaque = m.opaque || flags&flagPadded != 0
		m.advance(payload)
		r.bytes += m.received
		r.streams[id] = m
	}
}

func streamIDOf(header *[frameHeaderLen]byte) uint32 {
	return binary.BigEndian.Uint32(header[5:]) &^ (1 << 31)
}

func (m *incompleteMessage) advance(data []byte) {
	for len(data) > 0 && !m.opaque {
		if m.received < messagePrefixLen {
			n := copy(m.prefix[m.received:], data)
			m.received, data = m.received+n, data[n:]
			if m.received < messagePrefixLen {
				return
			}
		}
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
	if n == 0 {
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
	_ = r.settle() // It fails only after advance has failed, which ends the connection.
}

// close releases the charge.
func (r *incompleteRequests) close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.streams, r.bytes = nil, 0
	_ = r.settle() // Releasing cannot fail.
}
