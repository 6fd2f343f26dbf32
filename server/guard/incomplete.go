package guard

import (
	"encoding/binary"
	"sync"
	"time"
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
// It also counts the further messages of streams, which wait in gRPC until their handlers read them. It is safe for concurrent use.
type incompleteRequests struct {
	// isStranger reports whether the connection is still under Guard.strangers, which then bounds its bytes instead of charge.
	isStranger func() bool
	// countsUnread reports whether the connection's handlers call noteRead. It may be nil.
	countsUnread func() bool
	// charge adds n bytes to the connection's account, or fails and adds nothing. A negative n never fails.
	charge func(n int) error

	mu sync.Mutex // guards the fields below
	// streams has an entry for each stream on which the client may still send data. It is nil after close.
	streams map[uint32]incompleteMessage
	// bytes is the sum of the streams' received fields, and charged is what charge has accepted for bytes and unread.
	bytes, charged int
	// unread is the size of the complete messages that no handler has read, without the first of each stream. streaming has the open
	// streams that have had such messages. A handler does not know its stream's ID, so what a stream leaves unread at its end
	// counts until all of these streams have ended.
	unread    int
	streaming map[uint32]struct{}
	frames    frameScanner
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
	// isFurther is true once the first message is complete.
	isFurther bool
}

func newIncompleteRequests(isStranger func() bool, charge func(n int) error) *incompleteRequests {
	return &incompleteRequests{
		isStranger: isStranger, charge: charge, frames: newClientScanner(),
		streams: make(map[uint32]incompleteMessage), streaming: make(map[uint32]struct{}),
	}
}

// While unread messages exceed what their caller may hold, advance waits for up to maxUnreadWait, in steps of unreadWaitStep. The
// connection is not read meanwhile, so that handlers which only lack processor time can catch up.
const maxUnreadWait, unreadWaitStep = 2 * time.Second, 50 * time.Millisecond

// advance follows the bytes that were read from the connection. It fails if the connection's
// incomplete and unread requests exceed what its caller may hold.
func (r *incompleteRequests) advance(p []byte) error {
	hasUnread, err := r.follow(p)
	for waited := time.Duration(0); err != nil && hasUnread && waited < maxUnreadWait; waited += unreadWaitStep {
		time.Sleep(unreadWaitStep)
		hasUnread, err = r.follow(nil)
	}
	return err
}

// follow is like advance, but does not wait. hasUnread is true if handlers may still release some of the bytes.
func (r *incompleteRequests) follow(p []byte) (hasUnread bool, _ error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for len(p) > 0 && r.streams != nil {
		f, rest, ok := r.frames.scan(p)
		if ok {
			r.applyFrame(f)
		}
		p = rest
	}
	return r.unread > 0, r.settle()
}

// applyFrame processes a piece of one of the client's frames.
func (r *incompleteRequests) applyFrame(f framePiece) {
	m, open := r.streams[f.stream]
	switch {
	case f.kind == frameResetStream:
		r.forget(f.stream)
	case f.kind == frameHeaders && !open:
		r.streams[f.stream] = incompleteMessage{}
	case f.kind == frameData && open:
		r.bytes -= m.received
		r.countUnread(f.stream, m.advance(f))
		r.bytes += m.received
		r.streams[f.stream] = m
	}
	if f.endsStream() {
		r.remove(f.stream)
	}
}

func (r *incompleteRequests) countUnread(stream uint32, bytes int) {
	if bytes > 0 && r.countsUnread != nil && r.countsUnread() {
		r.unread += bytes
		r.streaming[stream] = struct{}{}
	}
}

// noteRead must be called when a handler has read a message of the given encoded size, unless that is the first of its stream.
func (r *incompleteRequests) noteRead(size int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.unread = max(0, r.unread-messagePrefixLen-size)
	_ = r.settle() // If it fails, so does the next call of advance, which ends the connection.
}

// advance follows a piece of one of the stream's DATA frames. It returns the size of the messages that the piece has
// completed, with their prefixes, but without the stream's first message.
func (m *incompleteMessage) advance(f framePiece) (further int) {
	m.opaque = m.opaque || f.flags&flagPadded != 0
	data := f.payload
	for len(data) > 0 && !m.opaque {
		if m.received < messagePrefixLen {
			n := copy(m.prefix[m.received:], data)
			m.received, data = m.received+n, data[n:]
			if m.received < messagePrefixLen {
				return further
			}
		}
		m.compressed = m.compressed || m.prefix[0] != 0
		missing := messagePrefixLen + int64(binary.BigEndian.Uint32(m.prefix[1:])) - int64(m.received)
		if int64(len(data)) < missing {
			break
		}
		if m.isFurther {
			further += m.received + int(missing)
		}
		m.received, m.isFurther, data = 0, true, data[missing:]
	}
	m.received += len(data)
	return further
}

// forget removes a stream that has ended in both directions.
func (r *incompleteRequests) forget(id uint32) {
	r.remove(id)
	delete(r.streaming, id)
	if len(r.streaming) == 0 {
		r.unread = 0
	}
}

// remove removes a stream on which the client sends no more.
func (r *incompleteRequests) remove(id uint32) {
	r.bytes -= r.streams[id].received
	delete(r.streams, id)
}

// settle brings the charge up to date.
func (r *incompleteRequests) settle() error {
	n := (r.bytes+r.unread)/chargeUnit*chargeUnit - r.charged
	if n == 0 || r.isStranger() {
		return nil
	}
	if err := r.charge(n); err != nil {
		return err
	}
	r.charged += n
	return nil
}

// reset forgets a stream that the server has ended or reset.
func (r *incompleteRequests) reset(id uint32) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.forget(id)
	_ = r.settle() // If it fails, so does the next call of advance, which ends the connection.
}

// close releases the charge.
func (r *incompleteRequests) close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.streams, r.bytes, r.unread = nil, 0, 0
	_ = r.settle() // Releasing cannot fail.
}
