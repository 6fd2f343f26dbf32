package fsm

import (
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"slices"
)

// A snapshot is laid out as
//
//	"TKSN" | format u16 | records | end record | sha256 of everything before it
//
// where format is the level of the cluster, so that every version of the
// program which reads the log reads the snapshot, too, and writes the same one,
// and a record as kind u8 | length uvarint | body. Records come in an order
// that depends on the state alone, so equal states are equal bytes and the hash
// is the digest that replicas compare. Compression is the caller's.
const (
	snapshotMagic = "TKSN"
	maxRecord     = 1 << 30 // bytes
)

// ErrSnapshot is wrapped by every error about the content of a snapshot.
var ErrSnapshot = errors.New("snapshot cannot be restored")

// WriteTo streams the view as a snapshot.
func (v *View) WriteTo(w io.Writer) (int64, error) {
	n, sum, err := v.stream(w)
	if err != nil {
		return n, fmt.Errorf("write snapshot: %w", err)
	}
	last, err := w.Write(sum)
	return n + int64(last), err
}

// Digest returns the hash of the view's snapshot as hexadecimal digits. Equal
// states have equal digests, and different states different ones.
func (v *View) Digest() string {
	_, sum, _ := v.stream(io.Discard) // which takes everything
	return hex.EncodeToString(sum)
}

// stream writes all but the hash, which it returns.
func (v *View) stream(w io.Writer) (n int64, sum []byte, err error) {
	hash := sha256.New()
	out := &recordWriter{w: pausingWriter{io.MultiWriter(w, hash), v.Pause}}
	v.write(out)
	err = out.flush()
	return out.n, hash.Sum(nil), err
}

const chunkSize = 16 << 10 // bytes, see View.Pause

// A pausingWriter writer calls pause after each write, unless it is nil.
type pausingWriter struct {
	io.Writer
	pause func()
}

func (p pausingWriter) Write(b []byte) (int, error) {
	n, err := p.Writer.Write(b)
	if p.pause != nil {
		p.pause()
	}
	return n, err
}

// A recordWriter frames records, and writes them in pieces. It keeps the first error.
type recordWriter struct {
	w       io.Writer
	n       int64
	body    []byte
	pending []byte // not written yet
	err     error
}

func (w *recordWriter) record(kind byte, body []byte) {
	w.body = body // keep the memory
	w.pending = append(binary.AppendUvarint(append(w.pending, kind), uint64(len(body))), body...)
	if whole := len(w.pending) / chunkSize * chunkSize; whole > 0 {
		w.write(whole)
	}
}

// write writes the first n bytes of the rest.
func (w *recordWriter) write(n int) {
	for piece := range slices.Chunk(w.pending[:n], chunkSize) {
		if w.err == nil {
			written, err := w.w.Write(piece)
			w.n, w.err = w.n+int64(written), err
		}
	}
	w.pending = append(w.pending[:0], w.pending[n:]...)
}

func (w *recordWriter) flush() error {
	w.write(len(w.pending))
	return w.err
}

func (s *state) write(w *recordWriter) {
	w.pending = binary.LittleEndian.AppendUint16(append(w.pending, snapshotMagic...), uint16(max(s.clusterVersion, OldestFormat)))
	w.record(recordHead, s.appendHead(w.body[:0]))
	for _, t := range tables {
		t.writeAll(s, w)
	}
	w.record(recordEnd, nil)
}

func (s *state) appendHead(b []byte) []byte {
	b = binary.AppendUvarint(b, s.index)
	b = binary.AppendUvarint(b, uint64(s.now))
	b = appendString(b, s.clusterID)
	b = s.appendRecovery(b)
	b = appendSettings(b, s.settings)
	b = binary.AppendUvarint(b, uint64(s.nextHolder))
	b = binary.AppendUvarint(b, uint64(s.nextPolicy))
	b = binary.AppendUvarint(b, s.policyVersion)
	b = binary.AppendUvarint(b, uint64(s.policyRemovedAt))
	b = binary.AppendUvarint(b, uint64(s.sweepCursor))
	b = binary.AppendUvarint(b, s.token)
	if s.clusterVersion >= nextFormat {
		b = binary.AppendUvarint(b, s.upgradeProbes)
	}
	b = binary.AppendUvarint(b, uint64(len(s.alarms)))
	for _, a := range s.alarms {
		b = appendString(b, a.Kind)
		b = appendString(b, a.Node)
		b = appendString(b, a.Detail)
		b = binary.AppendUvarint(b, uint64(a.At))
	}
	return s.regions.appendTopology(b)
}
