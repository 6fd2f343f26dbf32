package journal

import (
	"encoding/json"
	"fmt"
	"io"
	"regexp"
	"strconv"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
)

// These are the kinds of line that the Writer adds to those of the state machine.
const (
	// KindGap names lines that this node has not written.
	KindGap = "gap"
	// KindRecovery is the first line of each generation but the first.
	KindRecovery = "recovery"
)

// A Line is the JSON form of a line, which docs/reference/journal.md describes. The ID comes first, so that sorting the text of lines
// puts them into their order.
type Line struct {
	ID     string `json:"id"`
	TimeMs int64  `json:"time_ms"`
	Kind   string `json:"kind"`

	Policy  string `json:"policy,omitempty"`
	Counter string `json:"counter,omitempty"`
	// Change is nil unless the line concerns one key.
	*Change
	Caller      string `json:"caller,omitempty"`
	Reference   string `json:"reference,omitempty"`
	Reservation string `json:"reservation,omitempty"`

	// Node, Reason, From and To describe a gap. The IDs of the missing lines lie between From and To, inclusive.
	Node   string    `json:"node,omitempty"`
	Reason GapReason `json:"reason,omitempty"`
	From   string    `json:"from,omitempty"`
	To     string    `json:"to,omitempty"`
	// RestoredTo is set for a recovery. The recovered state lacks the lines of earlier generations that have a higher ID.
	RestoredTo string `json:"restored_to,omitempty"`
}

// A Change is the part of a Line that describes one key in one window; see fsm.JournalLine.
type Change struct {
	Key       string `json:"key"`
	Shortened bool   `json:"shortened,omitempty"`
	// Window and WindowEndMs are 0 if the window never ends.
	Window      int64  `json:"window,omitempty"`
	WindowEndMs int64  `json:"window_end_ms,omitempty"`
	Amount      int64  `json:"amount"`
	Used        int64  `json:"used"`
	ToppedUp    int64  `json:"topped_up"`
	FromBalance int64  `json:"from_balance,omitempty"`
	Drawn       int64  `json:"drawn,omitempty"`
	DrawnBy     string `json:"drawn_by,omitempty"`
}

// lastInEntry is higher than the number of the lines of any entry.
const lastInEntry = 9_999_999

// formatID returns the ID of the line with index i among those of an entry. Its numbers have fixed widths, so that the IDs of a cluster
// sort in the order of its log.
func formatID(at fsm.JournalPosition, i int) string {
	return fmt.Sprintf("%s-%014d-%015d-%07d", at.ClusterID, at.Generation, at.Index, i)
}

// firstIDAfter returns the lowest ID that the entry after a position can have.
func firstIDAfter(at fsm.JournalPosition) string {
	at.Index++
	return formatID(at, 0)
}

var idPattern = regexp.MustCompile(`^(.*?)-(\d{14})-(\d{15,})-\d{7}`)

// ParseID returns the entry of the line with the given ID.
func ParseID(id string) (at fsm.JournalPosition, ok bool) {
	parts := idPattern.FindStringSubmatch(id)
	if parts == nil {
		return at, false
	}
	generation, generationErr := strconv.ParseUint(parts[2], 10, 64)
	index, indexErr := strconv.ParseUint(parts[3], 10, 64)
	return fsm.JournalPosition{ClusterID: parts[1], Generation: generation, Index: index}, generationErr == nil && indexErr == nil
}

// newEncoder returns an encoder for values of Line, each of which can be encoded.
func newEncoder(w io.Writer) *json.Encoder {
	e := json.NewEncoder(w)
	e.SetEscapeHTML(false)
	return e
}

// recoveryLine returns the first line of the generation of m, which must have been recovered.
func recoveryLine(m *fsm.Machine) *Line {
	first := fsm.JournalPosition{ClusterID: m.ClusterID(), Generation: m.Generation()}
	return &Line{
		ID: formatID(first, 0), TimeMs: int64(m.Recovery().At), Kind: KindRecovery, RestoredTo: formatID(m.RecoveredFrom(), lastInEntry),
	}
}

// convertLine returns the JSON form of a line of the state machine. now is the cluster clock of its entry.
func convertLine(id string, now clock.Millis, l *fsm.JournalLine) Line {
	line := Line{
		ID: id, TimeMs: int64(now), Kind: string(l.Kind), Policy: l.Policy, Counter: l.Counter,
		Reference: l.Reference, Reservation: l.Reservation,
	}
	if l.Caller != "" {
		line.Caller = l.Caller.String()
	}
	if !l.HasKey {
		return line
	}
	line.Change = &Change{
		Key: l.Key, Shortened: escrow.IsShortened(l.Key), Amount: int64(l.Amount), Used: int64(l.Used), ToppedUp: int64(l.ToppedUp),
		FromBalance: int64(l.FromBalance), Drawn: int64(l.Drawn), DrawnBy: l.DrawnBy,
	}
	if l.WindowEnd != escrow.NoEnd {
		line.Window, line.WindowEndMs = int64(l.Window), int64(l.WindowEnd)
	}
	return line
}

// sizeOf returns about how many bytes of memory the lines of an entry take.
func sizeOf(lines []fsm.JournalLine) int {
	const lineBytes = 224
	size := cap(lines) * lineBytes
	for i := range lines {
		l := &lines[i]
		size += len(l.Key) + len(l.Caller) + len(l.Reference) + len(l.Reservation)
	}
	return size
}
