package journal

import (
	"hash/crc32"
	"os"
	"time"
)

// scrubBytes is how much of its file a Writer reads back in each watchInterval. docs/operators/journal.md states this rate.
const scrubBytes = 1 << 20

// A summedRange is the bytes of a file from the offset Start up to, but not including, End. Sum is their CRC-32.
type summedRange struct {
	Start int64  `json:"start"`
	End   int64  `json:"end"`
	Sum   uint32 `json:"sum"`
}

func emptyRangeAt(offset int64) summedRange { return summedRange{Start: offset, End: offset} }

// add extends r by the bytes that follow it.
func (r *summedRange) add(b []byte) {
	r.End, r.Sum = r.End+int64(len(b)), crc32.Update(r.Sum, crc32.IEEETable, b)
}

// readUpTo extends r to the offset end with the bytes of the file at path. After an error, r may have been extended by some of them.
func (r *summedRange) readUpTo(path string, end int64) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	buffer := make([]byte, chunkBytes)
	for r.End < end {
		chunk := buffer[:min(end-r.End, chunkBytes)]
		if _, err := f.ReadAt(chunk, r.End); err != nil {
			return err
		}
		r.add(chunk)
	}
	return nil
}

// A scrubPass reads back what a node has written to its file, and so finds the changes that keep the file's length. The modification
// time alone cannot show those: the node's own writes change it too, and some network file systems change it later by themselves.
type scrubPass struct {
	// want is what the node had written when the pass began, and got is as much of that range as the pass has read.
	want, got summedRange
	// modTime is that of the file when the pass began.
	modTime time.Time
}

func (p *scrubPass) isComplete() bool { return p.got.End == p.want.End }

// scrub reads back the next scrubBytes of a watched file, and calls o.onEnd if it finds a change. It reads nothing if the file has not
// been modified since the last complete pass began. The caller must have called follow.
func (o *output) scrub() {
	if !o.isWatched() {
		return
	}
	if o.pass.isComplete() {
		info, err := o.file.Load().Stat()
		if err != nil || info.ModTime().Equal(o.pass.modTime) {
			return
		}
		o.pass = scrubPass{want: o.written, got: emptyRangeAt(o.written.Start), modTime: info.ModTime()}
	}
	if err := o.pass.got.readUpTo(o.path, min(o.pass.want.End, o.pass.got.End+scrubBytes)); err != nil {
		return // The next call of follow notices a file that was rotated or cut meanwhile. Otherwise the read is repeated.
	}
	if o.pass.isComplete() && o.pass.got != o.pass.want {
		o.onEnd(true)
		o.sync()
		o.close() // The next call of follow opens the file again, and takes it as it is now.
	}
}

// adopt makes the scrub cover what an earlier process has written to the file that has just been opened. It also reads the lines that
// such a process has written after its last checkpoint.
func (o *output) adopt(earlier summedRange) {
	if earlier.readUpTo(o.path, o.written.End) == nil {
		o.written = earlier
	}
}
