package policy

import (
	"bytes"
	"errors"
	"io"
	"regexp"
	"strconv"

	"go.yaml.in/yaml/v3"
)

// reportYAMLError records that data is not valid YAML. read is the number of lines that the YAML
// library had consumed when it failed with err.
//
// The library's error often names the line at which the enclosing map starts, or no line at all.
// reportYAMLError therefore finds the longest prefix of the file that is valid YAML, and reports
// the following line. If that prefix is too far back, as with an unclosed quote, it reports the
// library's line.
func (t *fileParser) reportYAMLError(data []byte, read int, err error) {
	const tries = 16
	line, message := 0, err.Error()
	if m := yamlError.FindStringSubmatch(message); m != nil {
		line, _ = strconv.Atoi(m[1]) // 0 if the error names no line
		message = m[2]
	}
	for l := read; l > max(0, read-tries); l-- {
		if isValidYAML(data, l-1) {
			line = l
			break
		}
	}
	t.reject(line, nil, "not YAML: %s", message)
}

// yamlError extracts the line number from the text of the YAML library's errors, which have no
// field for it.
var yamlError = regexp.MustCompile(`^yaml: (?:line (\d+): )?((?s:.*))$`)

// isValidYAML reports whether the first n lines of data are valid YAML.
func isValidYAML(data []byte, n int) bool {
	end := 0
	for range n {
		end += bytes.IndexByte(data[end:], '\n') + 1
	}
	dec := yaml.NewDecoder(bytes.NewReader(data[:end]))
	for {
		var doc yaml.Node
		if err := dec.Decode(&doc); err != nil {
			return errors.Is(err, io.EOF)
		}
	}
}

// A lineReader returns at most one line per Read, so that it can tell how far the YAML library has
// read.
type lineReader struct {
	rest []byte
	read int  // the number of lines that were returned in full or in part
	open bool // true if the last of those lines was returned only in part
}

func (r *lineReader) Read(p []byte) (int, error) {
	if len(r.rest) == 0 {
		return 0, io.EOF
	}
	end := bytes.IndexByte(r.rest, '\n') + 1
	if end == 0 {
		end = len(r.rest)
	}
	n := copy(p, r.rest[:end])
	if !r.open {
		r.read++
	}
	r.open = n < end
	r.rest = r.rest[n:]
	return n, nil
}
