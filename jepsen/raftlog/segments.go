package raftlog

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"

	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
	"github.com/hashicorp/raft-wal/segment"
)

// A segment of raft-wal is a header followed by frames. A frame has a header with its type in the
// first byte and its length in the last four, and is padded to a multiple of frameHeader. One append
// writes a frame for each entry and then a commit frame.
const (
	segmentHeader = 32
	frameHeader   = 8
)

// A frame is the place of one entry in a segment.
type frame struct {
	index      uint64
	path       string
	begin, end int  // offsets of the header, and of the end of the entry
	endsAppend bool // no further entry was written with this one
}

// segmentPaths returns a node's segments, oldest first. There are none if its log is in raft-boltdb.
func segmentPaths(data string) []string {
	paths, _ := filepath.Glob(filepath.Join(data, segmentsDir, "*.wal")) // fails only for a bad pattern
	return paths
}

// scanSegment returns the frames of the entries in a segment, and the offset after its last frame.
func scanSegment(path string) (frames []frame, end int, err error) {
	file, err := os.ReadFile(path)
	if err != nil {
		return nil, 0, err
	}
	var index uint64
	if _, err := fmt.Sscanf(filepath.Base(path), "%d-", &index); err != nil {
		return nil, 0, err
	}
	for end = segmentHeader; end+frameHeader <= len(file) && file[end] != segment.FrameInvalid; {
		kind, length := file[end], int(binary.LittleEndian.Uint32(file[end+4:]))
		switch {
		case kind == segment.FrameCommit:
			length = 0
			if len(frames) > 0 {
				frames[len(frames)-1].endsAppend = true
			}
		case kind == segment.FrameEntry:
			frames = append(frames, frame{index: index, path: path, begin: end, end: end + frameHeader + length})
			index++
		}
		end += frameHeader + (length+frameHeader-1)/frameHeader*frameHeader
	}
	return frames, end, nil
}

// neededFrames returns the frames of the entries after the newest snapshot that a stopped node has
// certainly stored. If the node crashed, its last append may have been under way, and is left out.
func neededFrames(data string, crashed bool) ([]frame, error) {
	var frames []frame
	for _, path := range segmentPaths(data) {
		next, _, err := scanSegment(path)
		if err != nil {
			return nil, err
		}
		var base uint64
		_, _ = fmt.Sscanf(filepath.Base(path), "%d-", &base) // scanSegment has checked the name
		// A truncation leaves the deleted entries in their segment, and begins a new one.
		frames = append(slices.DeleteFunc(frames, func(f frame) bool { return f.index >= base }), next...)
	}
	if crashed && len(frames) > 0 {
		frames = frames[:len(frames)-1]
	}
	for len(frames) > 0 && !frames[len(frames)-1].endsAppend {
		frames = frames[:len(frames)-1]
	}
	covered := newestSnapshotIndex(data)
	return slices.DeleteFunc(frames, func(f frame) bool { return f.index <= covered }), nil
}

// flipInFrame implements FlipBit for an entry in a segment.
func flipInFrame(f frame, rng *rand.Rand) (flipped string, undo func() error, err error) {
	original, err := os.ReadFile(f.path)
	if err != nil {
		return "", nil, err
	}
	undo = func() error { return os.WriteFile(f.path, original, 0o600) }
	for {
		// Most bytes of a large entry are commands, so half of the draws go to its beginning, where the
		// frame's header, the index, the term and the type are.
		at, bit := rng.IntN(f.end-f.begin), rng.IntN(8)
		if rng.IntN(2) == 0 {
			at = rng.IntN(2 * frameHeader)
		}
		damaged := bytes.Clone(original)
		damaged[f.begin+at] ^= 1 << bit
		typeOrLength := at == 0 || 4 <= at && at < frameHeader
		if typeOrLength || decodeFrame(damaged, f) != decodeFrame(original, f) {
			return fmt.Sprintf("bit %d of byte %d in the frame of entry %d", bit, at, f.index), undo, os.WriteFile(f.path, damaged, 0o600)
		}
	}
}

// decodeFrame is like decodeEntry, for an entry in a segment.
func decodeFrame(file []byte, f frame) (text string) {
	defer func() {
		if p := recover(); p != nil {
			text = fmt.Sprint(p)
		}
	}()
	var l raft.Log
	if err := new(wal.BinaryCodec).Decode(file[f.begin+frameHeader:f.end], &l); err != nil {
		return err.Error()
	}
	return formatEntry(&l)
}

// loseLastFrames implements LoseTail for a log in segments.
func loseLastFrames(data string, crashed bool, rng *rand.Rand) error {
	frames, err := neededFrames(data, crashed)
	if err != nil {
		return err
	}
	if len(frames) == 0 {
		return ErrNoRecord
	}
	f := frames[len(frames)-1]
	info, err := os.Stat(f.path)
	if err != nil {
		return err
	}
	keep := int64(f.begin + rng.IntN(2*frameHeader))
	switch rng.IntN(3) {
	case 0:
		return os.Remove(f.path)
	case 1:
		return os.Truncate(f.path, keep)
	default: // the end reads as zeros
		return errors.Join(os.Truncate(f.path, keep), os.Truncate(f.path, info.Size()))
	}
}

// tearFrames implements TearWrite for the newest segment. It appends the frames of one entry and of
// its commit, but loses a random part of them.
func tearFrames(path string, rng *rand.Rand) error {
	frames, end, err := scanSegment(path)
	if err != nil {
		return err
	}
	if len(frames) == 0 || !frames[len(frames)-1].endsAppend {
		return nil // the segment has no header yet, or already ends with a torn write
	}
	const length = 1024
	torn := binary.LittleEndian.AppendUint32([]byte{segment.FrameEntry, 0, 0, 0}, length)
	torn = append(torn, bytes.Repeat([]byte{0xa5}, length)...)
	torn = append(torn, segment.FrameCommit, 0, 0, 0, 1, 2, 3, 4)
	from := rng.IntN(len(torn)/frameHeader) * frameHeader
	clear(torn[from:min(from+512, len(torn))])
	return writeAt(path, torn, end)
}

func writeAt(path string, b []byte, offset int) error {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = f.WriteAt(b, int64(offset))
	return errors.Join(err, f.Close())
}
