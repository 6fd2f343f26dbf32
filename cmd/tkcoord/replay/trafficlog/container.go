package trafficlog

import (
	"regexp"
	"strings"

	"github.com/tidwall/gjson"
)

// A fragment is the output of a program that one line of a log holds. Container runtimes split long
// lines into several fragments, between which the other stream may have fragments of its own.
type fragment struct {
	text     string
	isStderr bool
	// isPartial is true if the next fragment of the same stream continues the line.
	isPartial bool
}

var (
	// containerName matches the prefixes of kubectl logs --prefix and of docker compose logs.
	containerName = regexp.MustCompile(`^(?:\[pod/[^ \]]+\]|[\w.@-]+ +\|)(?: |$)`)
	// containerTime matches the prefix of the flag --timestamps, and that of the CRI format, which adds
	// the stream and P for a partial or F for a final fragment.
	containerTime = regexp.MustCompile(`^\d{4}-\d\d-\d\dT[\d:.Z+-]+(?: (stdout|stderr) ([PF]))?(?: |$)`)
	colorCode     = regexp.MustCompile(`\x1b\[[\d;]*[mK]`)
)

// unwrap removes what a container runtime or its client has added to the output of a program, and
// any color codes. A line that is not from a container log is a whole fragment.
func unwrap(line string) fragment {
	if strings.HasPrefix(line, `{"log":`) && gjson.Valid(line) { // Docker's json-file driver
		if stream := gjson.Get(line, "stream"); stream.Exists() {
			text, isFinal := strings.CutSuffix(gjson.Get(line, "log").Str, "\n")
			return fragment{text: withoutColors(text), isStderr: stream.Str == "stderr", isPartial: !isFinal}
		}
	}
	line = withoutColors(line)
	line = line[len(containerName.FindString(line)):]
	if m := containerTime.FindStringSubmatch(line); m != nil {
		return fragment{text: line[len(m[0]):], isStderr: m[1] == "stderr", isPartial: m[2] == "P"}
	}
	return fragment{text: line}
}

func withoutColors(text string) string {
	if !strings.Contains(text, "\x1b") {
		return text // ReplaceAllString would copy the text.
	}
	return colorCode.ReplaceAllString(text, "")
}

// A lineJoiner joins fragments into lines. Its fields hold the unfinished line of each stream.
type lineJoiner struct{ stdout, stderr []byte }

// addFragment returns the line that f finishes, or "" if f is partial. A line that exceeds MaxLineLen
// lacks its further fragments.
func (j *lineJoiner) addFragment(f fragment) string {
	pending := &j.stdout
	if f.isStderr {
		pending = &j.stderr
	}
	if f.isPartial {
		if len(*pending) <= MaxLineLen {
			*pending = append(*pending, f.text...)
		}
		return ""
	}
	line := string(*pending) + f.text
	*pending = (*pending)[:0]
	return line
}

func (j *lineJoiner) hasUnfinishedLine() bool { return len(j.stdout)+len(j.stderr) > 0 }
