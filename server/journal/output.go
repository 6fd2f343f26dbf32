package journal

import (
	"bytes"
	"errors"
	"io"
	"os"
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

// follow opens the file at o.path unless it is open, as it is not after a rotation.
func (o *output) follow() error {
	if o.path == "" {
		return nil
	}
	if info, err := os.Stat(o.path); err == nil && o.info != nil && os.SameFile(info, o.info) {
		return nil
	}
	o.sync()
	o.close()
	// Without O_NONBLOCK, the call would wait until a named pipe has a reader.
	f, err := os.OpenFile(o.path, os.O_WRONLY|os.O_APPEND|os.O_CREATE|syscall.O_NONBLOCK, fileMode)
	if err != nil {
		return err
	}
	o.use(f)
	if err := o.removeTornLine(); err != nil {
		o.close()
		return err
	}
	return nil
}

// removeTornLine removes an incomplete line that a crash has left at the end of the file. It keeps any other text, and ends its line.
func (o *output) removeTornLine() error {
	if !o.isRegular() || o.info.Size() == 0 {
		return nil
	}
	r, err := os.Open(o.path)
	if err != nil {
		return err
	}
	tail := make([]byte, min(o.info.Size(), maxLineBytes))
	_, err = r.ReadAt(tail, o.info.Size()-int64(len(tail)))
	if err := errors.Join(err, r.Close()); err != nil {
		return err
	}
	tail = tail[bytes.LastIndexByte(tail, '\n')+1:]
	if len(tail) == 0 {
		return nil
	}
	const start = `{"id":"`
	text := bytes.TrimRight(tail[:min(len(tail), len(start))], "\x00") // A power failure can leave zeros.
	if bytes.HasPrefix([]byte(start), text) && o.truncateBy(len(tail)) {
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
func (o *output) write(lines []byte) (done int, _ error) {
	if err := o.follow(); err != nil {
		return 0, err
	}
	for done < len(lines) {
		piece := lines[done:]
		if !o.isRegular() {
			piece = cutPiece(piece)
		}
		n, err := o.stream.Write(piece[o.sent:])
		n += o.sent
		whole := bytes.LastIndexByte(piece[:n], '\n') + 1
		done, o.sent = done+whole, n-whole
		if o.sent > 0 && o.truncateBy(o.sent) {
			o.sent = 0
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
