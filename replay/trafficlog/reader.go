package trafficlog

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"strings"
)

// MaxLineLen is the length of the longest line that is not malformed, in bytes.
const MaxLineLen = 1 << 20

// A Reader reads the requests of one log, in the order of its lines. It recognizes gzip, and the
// format of each line. It is not safe for concurrent use.
type Reader struct {
	name    string
	source  io.Reader
	mapping *Mapping
	lines   *bufio.Reader // nil before the first call of Next
	number  int64         // of the latest line

	// These hold the fields of the latest line, and are reused to avoid allocations.
	access accessLine
	object object
}

// NewReader returns a reader of source, which errors call name. mapping applies to the lines that do
// not name their policies. NewReader does not read from source.
func NewReader(name string, source io.Reader, mapping *Mapping) *Reader {
	return &Reader{name: name, source: source, mapping: mapping}
}

// Next returns the next request, and skips empty lines. It returns a *LineError for a malformed line,
// and io.EOF at the end of the log. After any other error, the reader cannot be used.
func (r *Reader) Next() (*Request, error) {
	for {
		line, tooLong, err := r.readLine()
		switch {
		case errors.Is(err, io.EOF):
			return nil, io.EOF
		case err != nil:
			return nil, fmt.Errorf("read %s after line %d: %w", r.name, r.number, err)
		case tooLong:
			return nil, &LineError{r.name, r.number, fmt.Sprintf("the line has more than %d bytes", MaxLineLen)}
		case line == "":
			continue
		}
		req, err := r.parse(line)
		if err != nil {
			return nil, &LineError{r.name, r.number, err.Error()}
		}
		return req, nil
	}
}

// open prepares r.lines.
func (r *Reader) open() error {
	r.lines = bufio.NewReaderSize(r.source, MaxLineLen+1)
	magic, err := r.lines.Peek(2)
	if err != nil || string(magic) != "\x1f\x8b" {
		if errors.Is(err, io.EOF) {
			return nil
		}
		return err
	}
	text, err := gzip.NewReader(r.lines)
	if err != nil {
		return err
	}
	r.lines = bufio.NewReaderSize(text, MaxLineLen+1)
	return nil
}

// readLine returns the next line without surrounding white space. It discards a line that is too long.
func (r *Reader) readLine() (line string, tooLong bool, _ error) {
	if r.lines == nil {
		if err := r.open(); err != nil {
			return "", false, err
		}
	}
	text, err := r.lines.ReadSlice('\n')
	for errors.Is(err, bufio.ErrBufferFull) {
		tooLong = true
		text, err = r.lines.ReadSlice('\n')
	}
	if isLastLine := errors.Is(err, io.EOF) && (len(text) > 0 || tooLong); err != nil && !isLastLine {
		return "", false, err
	}
	r.number++
	return strings.TrimPrefix(string(bytes.TrimSpace(text)), "\ufeff"), tooLong, nil
}

// parse converts a line that is not empty.
func (r *Reader) parse(line string) (*Request, error) {
	req := new(Request)
	var err error
	switch line[0] {
	case '{':
		return req, r.parseJSON(line, req)
	case '[':
		err = r.access.parseEnvoy(line, req)
	default:
		err = r.access.parseCombined(line, req)
	}
	if err != nil {
		return nil, err
	}
	return req, r.mapping.apply(&r.access, req)
}
