package guard

import "encoding/binary"

// The parts of HTTP/2 framing (RFC 9113, sections 3.4, 4.1 and 6) that the wrappers of connections need.
const (
	clientPrefaceLen = 24
	frameHeaderLen   = 9

	frameData         = 0x0
	frameHeaders      = 0x1
	frameResetStream  = 0x3
	frameGoAway       = 0x7
	frameContinuation = 0x9

	flagEndStream  = 0x1
	flagEndHeaders = 0x4
	flagPadded     = 0x8
)

// A frameScanner follows the frames in one direction of an HTTP/2 connection. The zero value is for the server's frames.
type frameScanner struct {
	// header holds headerLen bytes of the current frame's header, and payloadLeft bytes follow it.
	header                 [frameHeaderLen]byte
	headerLen, payloadLeft int
}

// newClientScanner returns a scanner for the client's frames. It reports the preface as a DATA frame of stream 0.
func newClientScanner() frameScanner {
	return frameScanner{headerLen: frameHeaderLen, payloadLeft: clientPrefaceLen}
}

// A framePiece is the part of a frame that one read or write has carried.
type framePiece struct {
	kind, flags byte
	stream      uint32
	payload     []byte
	// first and last are true for the pieces that complete the frame's header and the whole frame.
	first, last bool
}

// scan consumes p up to the end of the current frame, and returns the remaining bytes. ok is false if p ends before
// the frame's header does.
func (s *frameScanner) scan(p []byte) (f framePiece, rest []byte, ok bool) {
	if s.headerLen < frameHeaderLen {
		n := copy(s.header[s.headerLen:], p)
		s.headerLen, p = s.headerLen+n, p[n:]
		if s.headerLen < frameHeaderLen {
			return f, nil, false
		}
		f.first, s.payloadLeft = true, int(binary.BigEndian.Uint32(s.header[:])>>8)
	}
	n := min(s.payloadLeft, len(p))
	s.payloadLeft -= n
	f.kind, f.flags, f.stream = s.header[3], s.header[4], binary.BigEndian.Uint32(s.header[5:])&^(1<<31)
	f.payload, f.last = p[:n], s.payloadLeft == 0
	if f.last {
		s.headerLen = 0
	}
	return f, p[n:], true
}

func (s *frameScanner) isBetweenFrames() bool { return s.headerLen == 0 }

func (f framePiece) hasHeaders() bool { return f.kind == frameHeaders || f.kind == frameContinuation }

// endsStream reports whether the piece is the last that its sender sends on the stream.
func (f framePiece) endsStream() bool {
	hasEndFlag := f.kind <= frameHeaders && f.flags&flagEndStream != 0 // Only DATA and HEADERS have that flag.
	isFinalFrame := hasEndFlag || f.kind == frameResetStream
	return isFinalFrame && f.last
}
