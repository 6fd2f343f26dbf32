package trafficlog

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
)

// MaxLineLen is the length of the longest line that is not malformed, in bytes.
const MaxLineLen = 1 << 20

var (
	errTooLong    = fmt.Errorf("the line has more than %d bytes", MaxLineLen)
	errUnfinished = errors.New("the container log ends within a line")
)

// A Reader reads the requests of one log, in the order of its lines. It recognizes gzip, and the
// format of each line. It is not safe for concurrent use.
type Reader struct {
	source  io.Reader
	mapping *Mapping
	lines   *bufio.Reader // nil before the first call of Next
	number  int64         // of the latest line
	joiner  lineJoiner
	summary Summary
	// messageLinesLeft is how many more lines may continue the latest message. A request sets it to 0.
	messageLinesLeft int

	// These hold the fields of the latest line, and are reused to avoid allocations.
	access accessLine
	object object
}

// NewReader returns a reader of source, which errors call name. mapping applies to the lines that do
// not name their policies. NewReader does not read from source.
func NewReader(name string, source io.Reader, mapping *Mapping) *Reader {
	return &Reader{source: source, mapping: mapping, summary: Summary{Log: name, MissingFields: mapping.fieldNames()}}
}

// Next returns the next request, and skips the lines that are known to have none. It returns a
// *LineError for a malformed line, and io.EOF at the end of the log. After any other error, the reader
// cannot be used.
func (r *Reader) Next() (*Request, error) {
	for {
		line, err := r.readLine()
		switch {
		case errors.Is(err, io.EOF) && r.joiner.hasUnfinishedLine():
			r.joiner = lineJoiner{}
			return nil, r.rejectLine(errUnfinished)
		case errors.Is(err, io.EOF):
			return nil, io.EOF
		case errors.Is(err, errTooLong):
			return nil, r.rejectLine(err)
		case err != nil:
			return nil, fmt.Errorf("read %s after line %d: %w", r.summary.Log, r.number, err)
		case line == "":
			continue
		}
		req, err := r.parse(line)
		switch {
		case errors.Is(err, errIgnored), errors.Is(err, errUnknownFormat) && r.isTextMessage(line):
			r.summary.Ignored++
		case err != nil:
			return nil, r.rejectLine(err)
		default:
			r.summary.Requests++
			r.messageLinesLeft = 0
			return req, nil
		}
	}
}

// rejectLine counts the latest line as malformed, and returns its *LineError.
func (r *Reader) rejectLine(problem error) error {
	r.summary.Malformed++
	return &LineError{r.summary.Log, r.number, problem.Error()}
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

// readLine reads one line of the log. It returns the line as the program wrote it, without surrounding
// white space, or "" if that line is not finished. It discards a line with errTooLong.
func (r *Reader) readLine() (string, error) {
	if r.lines == nil {
		if err := r.open(); err != nil {
			return "", err
		}
	}
	text, err := r.lines.ReadSlice('\n')
	tooLong := errors.Is(err, bufio.ErrBufferFull)
	for errors.Is(err, bufio.ErrBufferFull) {
		text, err = r.lines.ReadSlice('\n')
	}
	if isLastLine := errors.Is(err, io.EOF) && (len(text) > 0 || tooLong); err != nil && !isLastLine {
		return "", err
	}
	r.number++
	line := strings.TrimPrefix(string(bytes.TrimRight(text, "\r\n")), "\ufeff")
	line = r.joiner.addFragment(unwrap(line))
	if tooLong || len(line) > MaxLineLen {
		return "", errTooLong
	}
	return strings.TrimSpace(line), nil
}

// parse converts a line that is not empty.
func (r *Reader) parse(line string) (*Request, error) {
	req := new(Request)
	line = convertCaddyConsole(line)
	if line[0] == '{' {
		return req, r.parseJSON(line, req)
	}
	if err := r.access.parse(line, req); err != nil {
		return nil, err
	}
	return req, r.applyMapping(&r.access, req)
}

// applyMapping completes req from the fields of a line, and notes in the summary what the line lacks.
func (r *Reader) applyMapping(line fields, req *Request) error {
	if err := r.mapping.apply(line, req); err != nil {
		return err
	}
	if len(req.Parts) == 0 && len(req.Descriptors) == 0 {
		if !r.hasRequestField(line) {
			return errors.New("the line has neither the key nor any known field of a request")
		}
		r.summary.Keyless++
	}
	r.summary.MissingFields = slices.DeleteFunc(r.summary.MissingFields, func(name string) bool { return hasAnyField(line, name) })
	return nil
}

// hasRequestField reports whether a line has a field that only the record of a request would have.
func (r *Reader) hasRequestField(line fields) bool {
	return hasAnyField(line, "uri", "method", "client", "key") || hasAnyField(line, r.mapping.fieldNames()...)
}
