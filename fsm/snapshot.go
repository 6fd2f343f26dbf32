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

// A snapshot has the layout
//
//	"TKSN" | format u16 | records | end record | sha256 of everything before it
//
// and a record has the layout
//
//	kind u8 | length uvarint | body
//
// in which the body ends in optional fields; see codec.go.
//
// The format is the cluster version, so every release that can read the log can also read the
// snapshot, and writes an identical one. The order of the records depends only on the state. Equal
// states therefore have equal snapshots, and the hash serves as the digest that replicas compare.
// Compression is left to the caller.
const (
	snapshotMagic = "TKSN"
	maxRecord     = 1 << 30 // bytes
)

// ErrSnapshot is wrapped by every error that reports a corrupt or invalid snapshot.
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
	_, sum, _ := v.stream(io.Discard) // writing to io.Discard cannot fail
	return hex.EncodeToString(sum)
}

// stream writes the snapshot without its final hash to w. It returns the number of bytes written
// and the hash.
func (v *View) stream(w io.Writer) (n int64, sum []byte, err error) {
	hash := sha256.New()
	out := &recordWriter{w: pausingWriter{io.MultiWriter(w, hash), v.Pause}}
	v.write(out)
	err = out.flush()
	return out.n, hash.Sum(nil), err
}

const chunkSize = 16 << 10 // bytes per write; see View.Pause

// A pausingWriter calls pause after each write, unless pause is nil.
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

// A recordWriter frames records, and writes them to w in chunks of chunkSize bytes. After a write
// has failed, it keeps the error and writes nothing more.
type recordWriter struct {
	w io.Writer
	n int64
	// body is a buffer in which callers encode the next record.
	body    []byte
	pending []byte // framed bytes that are not written yet
	err     error
}

func (w *recordWriter) record(kind byte, body []byte) {
	w.body = body // reuse the buffer for the next record
	w.pending = appendFramedRecord(w.pending, kind, body)
	if whole := len(w.pending) / chunkSize * chunkSize; whole > 0 {
		w.write(whole)
	}
}

// appendFramedRecord appends a record with the given encoded fields, and ends its optional fields.
func appendFramedRecord(b []byte, kind byte, fields []byte) []byte {
	b = binary.AppendUvarint(append(b, kind), uint64(len(fields)+1))
	return appendEndOfFields(append(b, fields...))
}

// write writes the first n bytes of w.pending and removes them from it.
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

// write writes the snapshot, except for its final hash.
func (s *state) write(w *recordWriter) {
	w.pending = binary.LittleEndian.AppendUint16(append(w.pending, snapshotMagic...), uint16(max(s.clusterVersion, OldestFormat)))
	w.record(recordHead, s.appendHead(w.body[:0]))
	for _, t := range tables {
		t.writeAll(s, w)
	}
	w.record(recordEnd, nil)
}

// These are the optional fields of the head record.
const (
	tagHeadTopology        fieldTag = 1
	tagHeadReview          fieldTag = 2
	tagHeadHoldsExtendedAt fieldTag = 3
	tagHeadSignOuts        fieldTag = 4

	tagHeadRecoveredGeneration fieldTag = 30
	tagHeadRecoveredIndex      fieldTag = 31
	tagHeadGaps                fieldTag = 40
)

// appendHead appends the body of the head record, which holds all state that is not in a table.
func (s *state) appendHead(b []byte) []byte {
	b = binary.AppendUvarint(b, s.index)
	b = binary.AppendUvarint(b, uint64(s.now))
	b = append(appendString(b, s.clusterID), s.secret[:]...)
	b = s.appendRecovery(b)
	b = appendSettings(b, s.settings)
	b = binary.AppendUvarint(b, uint64(s.nextHolder))
	b = binary.AppendUvarint(b, uint64(s.nextPolicy))
	b = binary.AppendUvarint(b, s.policyVersion)
	b = binary.AppendUvarint(b, uint64(s.policyRemovedAt))
	b = binary.AppendUvarint(b, uint64(s.sweepCursor))
	b = binary.AppendUvarint(b, s.token)
	b = appendStructs(b, s.alarms, func(b []byte, a *RaisedAlarm) []byte {
		return appendNumbers(appendString(appendString(appendString(b, a.Kind), a.Node), a.Detail), a.At)
	})
	b = s.regions.appendTopology(b, tagHeadTopology)
	b = appendNumberField(appendReview(b, tagHeadReview, &s.review), tagHeadHoldsExtendedAt, s.holdsExtendedAt)
	b = appendSignOuts(b, tagHeadSignOuts, s.signOuts)
	b = appendNumberField(appendNumberField(b, tagHeadRecoveredGeneration, s.recoveredGeneration), tagHeadRecoveredIndex, s.recoveredIndex)
	return appendGaps(b, tagHeadGaps, s.gaps)
}
