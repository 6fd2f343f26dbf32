package cli

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/cmd/tkcoord/replay/trafficlog"
)

// replayLogs holds the open logs of a replay, and measures how much of them has been read.
type replayLogs struct {
	names   []string
	sources []io.Reader
	files   []*os.File
	// size is the number of bytes in all logs together. It is only valid if hasPipe is false.
	size    int64
	hasPipe bool
	read    atomic.Int64
}

// openLogs opens the logs at paths. A path may be stdinPath.
func openLogs(ctx context.Context, paths []string, stdin io.Reader) (*replayLogs, error) {
	return runInterruptible(ctx, func() (*replayLogs, error) { // Opening a named pipe blocks.
		l := new(replayLogs)
		var seen []fs.FileInfo
		for _, path := range paths {
			info, err := l.add(path, stdin)
			if info != nil && slices.ContainsFunc(seen, func(other fs.FileInfo) bool { return os.SameFile(info, other) }) {
				err = usagef("%s is named twice, which would double its requests", path)
			}
			if err != nil {
				l.close()
				return nil, fmt.Errorf("--replay: %w", err)
			}
			seen = append(seen, info)
		}
		return l, nil
	})
}

// add opens one log. info is nil unless the log is a regular file.
func (l *replayLogs) add(path string, stdin io.Reader) (info fs.FileInfo, _ error) {
	name, source := "stdin", stdin
	if path != stdinPath {
		f, err := os.Open(path)
		if err != nil {
			return nil, err
		}
		name, source, l.files = path, f, append(l.files, f)
	}
	l.names, l.sources = append(l.names, name), append(l.sources, source)
	if f, ok := source.(*os.File); ok {
		if info, err := f.Stat(); err == nil && info.Mode().IsRegular() {
			l.size += info.Size()
			return info, nil
		}
	}
	l.hasPipe = true
	return nil, nil
}

func (l *replayLogs) close() {
	for _, f := range l.files {
		_ = f.Close() // The file was only read.
	}
}

// readers returns a reader for each log.
func (l *replayLogs) readers(mapping *trafficlog.Mapping) (all []*trafficlog.Reader) {
	for i, source := range l.sources {
		all = append(all, trafficlog.NewReader(l.names[i], measuredReader{source, &l.read}, mapping))
	}
	return all
}

// A measuredReader adds the number of bytes that it reads to total.
type measuredReader struct {
	io.Reader
	total *atomic.Int64
}

func (r measuredReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	r.total.Add(int64(n))
	return n, err
}

// showProgress draws a progress bar on w if w is a terminal, until stop is called, which erases the bar.
func (l *replayLogs) showProgress(w io.Writer) (stop func()) {
	if !isTerminal(w) {
		return func() {}
	}
	const clearLine = "\r\x1b[K"
	done := make(chan struct{})
	var drawing sync.WaitGroup
	drawing.Go(func() {
		for ticks := time.Tick(100 * time.Millisecond); ; {
			fmt.Fprint(w, clearLine+l.progress())
			select {
			case <-ticks:
			case <-done:
				fmt.Fprint(w, clearLine)
				return
			}
		}
	})
	return func() {
		close(done)
		drawing.Wait()
	}
}

// progress returns the text of the progress bar. Without the size of the logs, it has only the bytes read.
func (l *replayLogs) progress() string {
	const width, mebibyte = 40, 1 << 20
	read := l.read.Load()
	if l.hasPipe || l.size == 0 {
		return fmt.Sprintf("replaying: %.1f MiB read", float64(read)/mebibyte)
	}
	percent := min(read*100/l.size, 99) // The last requests are replayed after the last byte has been read.
	return fmt.Sprintf("replaying [%-*s] %2d%% of %.1f MiB", width, strings.Repeat("=", int(percent*width/100)), percent,
		float64(l.size)/mebibyte)
}
