package policy

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// MaxProblems is the number of problems that are listed. Further problems are only counted.
const MaxProblems = 50

// A Problem is one error or warning in a policy file.
type Problem struct {
	File string `json:"file"`
	// Line starts at 1. It is 0 if the problem concerns the whole file.
	Line int `json:"line,omitempty"`
	// Key is the path of the value, such as policies.api.limit. It is empty if the problem
	// concerns the whole file.
	Key     string `json:"key,omitempty"`
	Message string `json:"message"`
}

// String returns "file:line: key: message" without the parts that are absent.
func (p Problem) String() string {
	var b strings.Builder
	b.WriteString(p.File)
	if p.Line > 0 {
		fmt.Fprintf(&b, ":%d", p.Line)
	}
	if p.Key != "" {
		b.WriteString(": " + p.Key)
	}
	b.WriteString(": " + p.Message)
	return b.String()
}

// Problems are the problems of one or more files, ordered by file and line.
type Problems struct {
	List []Problem // the first MaxProblems that were found
	More int       // the number of further problems
}

// Error returns one line for each problem.
func (p *Problems) Error() string {
	lines := make([]string, 0, len(p.List)+1)
	for _, one := range p.List {
		lines = append(lines, one.String())
	}
	if p.More > 0 {
		lines = append(lines, fmt.Sprintf("... and %d more", p.More))
	}
	return strings.Join(lines, "\n")
}

// add records a problem. Once the list is full, add only counts the problem and does not format it.
func (p *Problems) add(file string, line int, at *path, format string, args ...any) {
	if len(p.List) == MaxProblems {
		p.More++
		return
	}
	p.List = append(p.List, Problem{File: file, Line: line, Key: at.String(), Message: fmt.Sprintf(format, args...)})
}

func (p *Problems) count() int { return len(p.List) + p.More }

// merge adds the problems in other to p.
func (p *Problems) merge(other *Problems) {
	kept := min(len(other.List), MaxProblems-len(p.List))
	p.List = append(p.List, other.List[:kept]...)
	p.More += other.More + len(other.List) - kept
}

// sort orders the list by line; problems of one line stay in the order in which
// they were found.
func (p *Problems) sort() {
	slices.SortStableFunc(p.List, func(a, b Problem) int { return cmp.Compare(a.Line, b.Line) })
}
