package backup

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"regexp"
	"strconv"
	"sync"

	"github.com/klauspost/compress/zstd"

	"github.com/tkcoord/tkcoord/transport"
)

// A segment is a sequence of frames. Each frame has all entries with commands in one range of log indexes:
//
//	magic (4) | after (8+4) | last (8+4) | length of the body (4) | body | CRC-32C of all these (4)
//
// The numbers are little-endian. after is the index and the checksum of the entry that precedes the frame, and last is those of its
// last entry. The body is compressed with zstd, and has for each entry the distance from the preceding index and the length, as
// varints, and the data. An entry names its own log format, so the layout of a frame need not change with that.

const (
	// frameMagic ends with the version of the layout.
	frameMagic       = "tke1"
	frameHeaderBytes = len(frameMagic) + 2*(8+4) + 4

	// fullFrameBytes is the uncompressed size, and fullSegmentBytes the size on disk, at which the next one begins. A segment is small
	// enough to be read at once, and at each start.
	fullFrameBytes   = 4 << 20
	fullSegmentBytes = 8 << 20
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// The options are valid, so neither constructor fails.
var (
	encoder = sync.OnceValue(func() *zstd.Encoder {
		e, _ := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(128<<10))
		return e
	})
	decoder = sync.OnceValue(func() *zstd.Decoder {
		d, _ := zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxMemory(16*fullFrameBytes))
		return d
	})
)

// A span is the range of log entries after one entry, up to and including another.
type span struct{ after, last transport.LogPosition }

// continues reports whether s has the entry that follows the one with the given index.
func (s span) continues(index uint64) bool { return s.after.Index <= index && index < s.last.Index }

// A frame is a span with its compressed entries.
type frame struct {
	span
	body []byte
}

// appendEntry appends an entry to the uncompressed body of a frame. distance is its index minus that of the preceding entry.
func appendEntry(body []byte, distance uint64, data []byte) []byte {
	return append(binary.AppendUvarint(binary.AppendUvarint(body, distance), uint64(len(data))), data...)
}

// encodeFrame returns the frame for the entries of s, which appendEntry has appended to entries.
func encodeFrame(s span, entries []byte) []byte {
	b := []byte(frameMagic)
	for _, p := range []transport.LogPosition{s.after, s.last} {
		b = binary.LittleEndian.AppendUint32(binary.LittleEndian.AppendUint64(b, p.Index), p.Checksum)
	}
	b = encoder().EncodeAll(entries, append(b, 0, 0, 0, 0))
	binary.LittleEndian.PutUint32(b[frameHeaderBytes-4:], uint32(len(b)-frameHeaderBytes))
	return binary.LittleEndian.AppendUint32(b, crc32.Checksum(b, castagnoli))
}

// decodeFrame decodes the frame at the start of b, which begins with frameMagic. size is 0 if the frame is incomplete or damaged.
func decodeFrame(b []byte) (f frame, size int) {
	if len(b) < frameHeaderBytes {
		return f, 0
	}
	end := int64(frameHeaderBytes) + int64(binary.LittleEndian.Uint32(b[frameHeaderBytes-4:]))
	if end+crc32.Size > int64(len(b)) || crc32.Checksum(b[:end], castagnoli) != binary.LittleEndian.Uint32(b[end:]) {
		return f, 0
	}
	positionAt := func(offset int) transport.LogPosition {
		return transport.LogPosition{Index: binary.LittleEndian.Uint64(b[offset:]), Checksum: binary.LittleEndian.Uint32(b[offset+8:])}
	}
	return frame{span{positionAt(len(frameMagic)), positionAt(len(frameMagic) + 12)}, b[frameHeaderBytes:end]}, int(end) + crc32.Size
}

// decodeFrames returns the intact frames of a segment. It skips damaged ones, so that the frames after them reveal the loss.
func decodeFrames(b []byte) (frames []frame) {
	for {
		start := bytes.Index(b, []byte(frameMagic))
		if start < 0 {
			return frames
		}
		f, size := decodeFrame(b[start:])
		if size > 0 {
			frames = append(frames, f)
		}
		b = b[start+max(1, size):]
	}
}

// An entry is a log entry with commands.
type entry struct {
	index uint64
	data  []byte
}

// decodeEntries returns the entries of f.
func (f *frame) decodeEntries() (entries []entry, _ error) {
	b, err := decoder().DecodeAll(f.body, nil)
	if err != nil {
		return nil, err
	}
	for index := f.after.Index; len(b) > 0; {
		distance, n := binary.Uvarint(b)
		length, m := binary.Uvarint(b[max(0, n):])
		if n <= 0 || m <= 0 || length > uint64(len(b)-n-m) {
			return nil, errors.New("a frame has an invalid entry")
		}
		index += distance
		end := n + m + int(length)
		entries = append(entries, entry{index, b[n+m : end]})
		b = b[end:]
	}
	return entries, nil
}

// A segment is a file of frames, as its name describes it.
type segment struct {
	path       string
	clusterID  string
	generation uint64
	// first is the lowest index that the segment may have.
	first uint64
	node  string
}

var segmentName = regexp.MustCompile(`^(.+)-(\d{14})-(\d{15,})-(.+)\.entries$`)

func (s *segment) name() string {
	return fmt.Sprintf("%s-%014d-%015d-%s.entries", s.clusterID, s.generation, s.first, s.node)
}

// parseSegmentName returns the segment with the given file name, without its path.
func parseSegmentName(name string) (s segment, ok bool) {
	parts := segmentName.FindStringSubmatch(name)
	if parts == nil {
		return s, false
	}
	generation, generationErr := strconv.ParseUint(parts[2], 10, 64)
	first, firstErr := strconv.ParseUint(parts[3], 10, 64)
	return segment{clusterID: parts[1], generation: generation, first: first, node: parts[4]}, generationErr == nil && firstErr == nil
}

// readFrames returns the intact frames of s.
func (s *segment) readFrames() ([]frame, error) {
	b, err := os.ReadFile(s.path)
	return decodeFrames(b), err
}

// A segmentSummary says which entries a segment has. It has no spans if the segment has no intact frame.
type segmentSummary struct {
	// spans has one element for each run of frames that continue each other.
	spans     []span
	lastFrame span
	// err is nil unless the file cannot be read.
	err error
}

func (s *segment) summarize() (sum segmentSummary, _ error) {
	frames, err := s.readFrames()
	for _, f := range frames {
		if n := len(sum.spans); n > 0 && sum.lastFrame.last == f.after {
			sum.spans[n-1].last = f.last
		} else {
			sum.spans = append(sum.spans, f.span)
		}
		sum.lastFrame = f.span
	}
	return sum, err
}
