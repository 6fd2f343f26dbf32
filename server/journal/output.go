package journal

import (
	"bytes"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	// fileMode keeps other users from reading a new journal, because keys are often personal data.
	fileMode = 0o600
	// atomicPipeBytes is the size up to which Linux neither divides a write to a pipe nor mixes it with those of other writers.
	atomicPipeBytes = 4096
	// maxLineBytes exceeds the length of any line.
	maxLineBytes = 64 << 10
	// lineStart is how each line begins.
	lineStart = `{"id":"`
)

// An output is the file or the stream of a journal. Only interrupt may run concurrently with its other methods.
type output struct {
	// path is empty if the output is a stream that the caller has opened.
	path string
	// stream is nil until the file at path is open.
	stream io.Writer
	// file is the stream if that is an *os.File, and info then describes it.
	file atomic.Pointer[os.File]
	info os.FileInfo
	// sent is the number of bytes of the next line that the stream has already taken.
	sent int
	// syncErr is the error of a sync since the last call of takeSyncError. Lines that were written before it may be lost.
	syncErr error

	// written is what the node has written to the regular file at path, and so ends where that file should end. tail has the last
	// markBytes of the file.
	written summedRange
	tail    []byte
	pass    scrubPass
	// onEnd is called when the file at path has been rotated, or has been changed by something else, and so is no longer the one that the
	// node has written to. It may be nil.
	onEnd func(isChanged bool)
}

// use makes w the stream.
func (o *output) use(w io.Writer) {
	f, _ := w.(*os.File)
	o.stream, o.info, o.sent = w, nil, 0
	o.file.Store(f)
	if f != nil {
		o.info, _ = f.Stat() // Without it, the file is treated like a pipe.
	}
}

func (o *output) isRegular() bool { return o.info != nil && o.info.Mode().IsRegular() }

// follow opens the file at o.path unless it is open, and is as the node has left it.
func (o *output) follow() error {
	if o.path == "" {
		return nil
	}
	info, err := os.Stat(o.path)
	if err == nil && o.info != nil && os.SameFile(info, o.info) && !o.hasOtherSize(info) {
		return nil
	}
	if o.isWatched() {
		isReplaced := err == nil && info.Size() > 0 // A rotation leaves no file or an empty one, unlike an editor that keeps a backup.
		o.onEnd(isReplaced || !o.isIntact())
	}
	o.sync()
	o.close()
	// Without O_NONBLOCK, the call would wait until a named pipe has a reader.
	f, err := os.OpenFile(o.path, os.O_WRONLY|os.O_APPEND|os.O_CREATE|syscall.O_NONBLOCK, fileMode)
	if err != nil {
		return err
	}
	o.use(f)
	if err := errors.Join(o.removeTornLine(), o.readEnd()); err != nil {
		o.close()
		return err
	}
	return nil
}

// isWatched reports whether the output is a regular file to which only this node should write.
func (o *output) isWatched() bool { return o.path != "" && o.onEnd != nil && o.isRegular() }

// isIntact reports whether the open file still exists under any name, and has the size with which the node has left it.
func (o *output) isIntact() bool {
	info, err := o.file.Load().Stat()
	return err == nil && !isDeleted(info) && !o.hasOtherSize(info)
}

func (o *output) hasOtherSize(info os.FileInfo) bool {
	return o.isWatched() && info.Size() != o.written.End
}

// readEnd sets o.written and o.tail for a file that has just been opened.
func (o *output) readEnd() error {
	o.written, o.tail, o.pass = summedRange{}, nil, scrubPass{}
	if !o.isRegular() {
		return nil
	}
	info, err := o.file.Load().Stat()
	if err != nil {
		return err
	}
	o.written = emptyRangeAt(info.Size())
	o.tail, err = readTail(o.path, info.Size(), markBytes)
	return err
}

// noteAppended updates o.written and o.tail for bytes that have stayed in the file.
func (o *output) noteAppended(b []byte) {
	o.written.add(b)
	o.tail = append(o.tail, b[max(0, len(b)-markBytes):]...)
	o.tail = o.tail[:copy(o.tail, o.tail[max(0, len(o.tail)-markBytes):])]
}

// findNewestID returns the highest ID among the last lines of the journal at path, or "". If that file has no lines, it reads the file that
// was rotated last, provided that its name begins in the same way.
func findNewestID(path string) string {
	if newest := findNewestIDIn(path); newest != "" || path == "" {
		return newest
	}
	var rotated os.FileInfo
	files, _ := os.ReadDir(filepath.Dir(path)) // A directory that cannot be read has no IDs.
	for _, f := range files {
		if f.Name() == filepath.Base(path) || !strings.HasPrefix(f.Name(), filepath.Base(path)) {
			continue
		}
		if info, err := f.Info(); err == nil && (rotated == nil || info.ModTime().After(rotated.ModTime())) {
			rotated = info
		}
	}
	if rotated == nil {
		return ""
	}
	return findNewestIDIn(filepath.Join(filepath.Dir(path), rotated.Name()))
}

// findNewestIDIn implements findNewestID for one file.
func findNewestIDIn(path string) (newest string) {
	info, err := os.Stat(path)
	if err != nil || !info.Mode().IsRegular() {
		return ""
	}
	tail, _ := readTail(path, info.Size(), maxLineBytes) // Text that cannot be read has no IDs.
	for line := range bytes.Lines(tail) {
		rest, isLine := bytes.CutPrefix(line, []byte(lineStart))
		if id, _, isWhole := bytes.Cut(rest, []byte(`"`)); isLine && isWhole {
			newest = max(newest, string(id))
		}
	}
	return newest
}

// removeTornLine removes an incomplete line that a crash has left at the end of the file. It keeps any other text, and ends its line.
func (o *output) removeTornLine() error {
	if !o.isRegular() || o.info.Size() == 0 {
		return nil
	}
	tail, err := readTail(o.path, o.info.Size(), maxLineBytes)
	if err != nil {
		return err
	}
	tail = tail[bytes.LastIndexByte(tail, '\n')+1:]
	if len(tail) == 0 {
		return nil
	}
	text := bytes.TrimRight(tail[:min(len(tail), len(lineStart))], "\x00") // A power failure can leave zeros.
	if bytes.HasPrefix([]byte(lineStart), text) && o.truncateBy(len(tail)) {
		return nil
	}
	_, err = io.WriteString(o.stream, "\n")
	return err
}

// truncateBy removes the last n bytes of a regular file, and reports whether it could.
func (o *output) truncateBy(n int) bool {
	if !o.isRegular() {
		return false
	}
	f := o.file.Load()
	end, err := f.Seek(-int64(n), io.SeekEnd)
	if err == nil && f.Truncate(end) == nil {
		return true
	}
	_, _ = f.Seek(0, io.SeekEnd) // The next write reports what is wrong with the file.
	return false
}

// write writes whole lines, and returns the number of bytes in those that it has completed. After an error, the next call must begin
// with the remaining lines. A regular file then ends with a whole line, and any other stream gets the rest of its incomplete line.
// The caller must have called follow.
func (o *output) write(lines []byte) (done int, _ error) {
	for done < len(lines) {
		piece := lines[done:]
		if !o.isRegular() {
			piece = cutPiece(piece)
		}
		n, err := o.stream.Write(piece[o.sent:])
		before := o.sent
		n += before
		whole := bytes.LastIndexByte(piece[:n], '\n') + 1
		done, o.sent = done+whole, n-whole
		if o.sent > 0 && o.truncateBy(o.sent) {
			o.sent = 0
		}
		if kept := whole + o.sent; kept >= before {
			o.noteAppended(piece[before:kept])
		} else if o.isWatched() { // An earlier part of the line was removed too.
			err = errors.Join(err, o.readEnd())
		}
		if err != nil {
			return done, err
		}
	}
	return done, nil
}

// cutPiece returns as many of the first lines as fit into atomicPipeBytes, but at least one.
func cutPiece(lines []byte) []byte {
	end := bytes.LastIndexByte(lines[:min(len(lines), atomicPipeBytes)], '\n')
	if end < 0 {
		end = bytes.IndexByte(lines, '\n')
	}
	return lines[:end+1]
}

// sync makes the lines in a regular file durable.
func (o *output) sync() {
	if o.isRegular() {
		o.syncErr = errors.Join(o.syncErr, o.file.Load().Sync())
	}
}

// takeSyncError returns o.syncErr, and clears it.
func (o *output) takeSyncError() error {
	err := o.syncErr
	o.syncErr = nil
	return err
}

// interrupt ends a write that waits for the reader of a named pipe.
func (o *output) interrupt() {
	if f := o.file.Load(); f != nil && o.path != "" {
		_ = f.SetWriteDeadline(time.Unix(1, 0)) // Other files support no deadline.
	}
}

// close closes the file at o.path, if it is open.
func (o *output) close() {
	if f := o.file.Load(); f != nil && o.path != "" {
		_ = f.Close() // sync has reported the errors that matter.
		o.use(nil)
	}
}
