package journal

import (
	"cmp"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/store"
)

// A GapReason says why a journal lacks some lines.
type GapReason string

const (
	// GapOverflow means that the queue was full, because the file was too slow or could not be written.
	GapOverflow GapReason = "overflow"
	// GapSnapshot means that the node has got the state from a snapshot, and has not applied the entries.
	GapSnapshot GapReason = "snapshot"
	// GapSync means that the lines were written, but may not have reached the disk.
	GapSync GapReason = "sync"
	// GapChanged means that the lines were written to a file that something else has since changed or deleted.
	GapChanged GapReason = "changed"
	// GapRollback means that the file has lines of entries that the node had lost, whose IDs the node uses again.
	GapRollback GapReason = "rollback"
	// GapStopped means that the node has had a journal, and now runs without one. No line has this reason.
	GapStopped GapReason = "stopped"
	// GapBackups means that Derive has found no entries for the lines.
	GapBackups GapReason = "backups"
)

// endless is Gap.To for a gap that includes all future lines. It sorts after every ID.
const endless = "~"

// A Gap is a range of lines that a node's files may lack.
type Gap struct {
	// From and To are IDs, and both belong to the range.
	From   string    `json:"from"`
	To     string    `json:"to"`
	Reason GapReason `json:"reason"`
	// IsSettled is true if the gap needs no attention: other nodes have its lines, an operator has accepted it, or the node had
	// no journal yet.
	IsSettled bool `json:"settled,omitempty"`
	// FoundAt is when this process has recorded the gap. It is zero for a gap of an earlier process.
	FoundAt time.Time `json:"-"`
}

// NewGap returns the gap from one ID to another. If to is empty, the gap is endless.
func NewGap(from, to string) Gap { return Gap{From: from, To: cmp.Or(to, endless)} }

// IsEndless reports whether the gap includes all future lines. To is then no ID.
func (g *Gap) IsEndless() bool { return g.To == endless }

func (g *Gap) contains(id string) bool { return g.From <= id && id <= g.To }

// isCoveredBy reports whether each line of g is at one of some nodes. peers has the result of Record.Missing for each of them.
func (g *Gap) isCoveredBy(peers [][]Gap) bool {
	// If any line is missing everywhere, the first such line is the first of g or of a peer's gap.
	firsts := append(slices.Concat(peers...), *g)
	return !slices.ContainsFunc(firsts, func(first Gap) bool {
		hasLine := func(missing []Gap) bool {
			return !slices.ContainsFunc(missing, func(m Gap) bool { return m.contains(first.From) })
		}
		return g.contains(first.From) && !slices.ContainsFunc(peers, hasLine)
	})
}

const (
	// checkpointFile is the name of the checkpoint in the data directory.
	checkpointFile = "journal-checkpoint"
	// maxGaps bounds the gaps of a Record. Beyond it, the oldest two become one.
	maxGaps = 64
)

// A checkpoint is what a node stores about its journal.
type checkpoint struct {
	// JournalPosition is the entry up to which the lines are synced, or belong to Gaps.
	fsm.JournalPosition
	File fileMark `json:"file,omitzero"`
	// Gaps is ordered by age, oldest first.
	Gaps []Gap `json:"gaps,omitempty"`
}

// A Record knows which lines a node's journal has, also after a restart and after the journal was switched off. It is safe for
// concurrent use.
type Record struct {
	path string
	// isFirstUse is true if the data directory had no checkpoint when the node started.
	isFirstUse bool

	// saving orders the writes of the file, and guards isClosed, which is true once the data directory may belong to another process.
	saving   sync.Mutex
	isClosed bool

	mu     sync.Mutex // guards the fields below, and is never held during I/O
	stored checkpoint
	// written is the entry up to which the lines are in the file, or belong to stored.Gaps.
	written fsm.JournalPosition
	// isStopped is true if the node has a checkpoint and no Writer.
	isStopped bool
}

// OpenRecord reads the record in a data directory. It describes a node without a journal until it is passed to New.
func OpenRecord(dataDir string) *Record {
	r := &Record{path: filepath.Join(dataDir, checkpointFile)}
	text, err := os.ReadFile(r.path)
	if err != nil || json.Unmarshal(text, &r.stored) != nil {
		r.stored = checkpoint{} // Without a readable checkpoint, no line is known to have been written.
	}
	r.isFirstUse = errors.Is(err, fs.ErrNotExist)
	r.written, r.isStopped = r.stored.JournalPosition, !r.isFirstUse
	return r
}

// add records a gap. It extends the newest gap instead if that is of the same kind.
func (r *Record) add(g Gap) {
	r.mu.Lock()
	defer r.mu.Unlock()
	gaps := r.stored.Gaps
	if n := len(gaps); n > 0 && !g.IsSettled && !gaps[n-1].IsSettled && gaps[n-1].Reason == g.Reason {
		gaps[n-1].extend(&g)
		return
	}
	g.FoundAt = time.Now()
	gaps = append(gaps, g)
	if len(gaps) > maxGaps {
		gaps[1].extend(&gaps[0])
		gaps = gaps[1:]
	}
	r.stored.Gaps = gaps
}

func (g *Gap) extend(other *Gap) {
	g.From, g.To, g.IsSettled = min(g.From, other.From), max(g.To, other.To), g.IsSettled && other.IsSettled
}

// unwritten returns the gap of the lines that the node has not written yet. r.mu must be held.
func (r *Record) unwritten() Gap {
	return Gap{From: firstIDAfter(r.written), To: endless, Reason: GapStopped}
}

// Missing returns the ranges of all lines that the node's files lack, including the future ones.
func (r *Record) Missing() []Gap {
	r.mu.Lock()
	defer r.mu.Unlock()
	return append(slices.Clone(r.stored.Gaps), r.unwritten())
}

// OpenGaps returns the gaps that are not settled, oldest first.
func (r *Record) OpenGaps() []Gap {
	r.mu.Lock()
	defer r.mu.Unlock()
	open := slices.DeleteFunc(slices.Clone(r.stored.Gaps), func(g Gap) bool { return g.IsSettled })
	if r.isStopped {
		open = append(open, r.unwritten())
	}
	return open
}

// SettleCovered settles the gaps whose lines other nodes have. peers has the result of Missing for each of them.
func (r *Record) SettleCovered(peers [][]Gap) error {
	return r.settle(func(g *Gap) bool { return g.isCoveredBy(peers) })
}

// Accept settles for good the open gaps that have the range of one of the given gaps, and returns them. A journal that has stopped is
// forgotten once it has no other open gap.
func (r *Record) Accept(gaps []Gap) ([]Gap, error) {
	isGiven := func(g *Gap) bool {
		return slices.ContainsFunc(gaps, func(given Gap) bool { return given.From == g.From && given.To == g.To })
	}
	open := r.OpenGaps()
	accepted := slices.DeleteFunc(slices.Clone(open), func(g Gap) bool { return !isGiven(&g) })
	if err := r.settle(isGiven); err != nil {
		return nil, err
	}
	r.saving.Lock()
	defer r.saving.Unlock()
	isStopAccepted := len(open) > 0 && len(accepted) == len(open) && open[len(open)-1].IsEndless()
	if !isStopAccepted || r.isClosed {
		return slices.DeleteFunc(accepted, func(g Gap) bool { return g.IsEndless() }), nil
	}
	if err := os.Remove(r.path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.isStopped = false
	return accepted, nil
}

// settle settles the open gaps for which isSettled is true, and stores that. After an error, a restart opens them again.
func (r *Record) settle(isSettled func(*Gap) bool) error {
	return r.save(func(c *checkpoint) (isChanged bool) {
		for i := range c.Gaps {
			if g := &c.Gaps[i]; !g.IsSettled && isSettled(g) {
				g.IsSettled, isChanged = true, true
			}
		}
		return isChanged
	})
}

// save calls change with the checkpoint, and writes the checkpoint if change returns true.
func (r *Record) save(change func(*checkpoint) bool) error {
	r.saving.Lock()
	defer r.saving.Unlock()
	r.mu.Lock()
	isChanged := change(&r.stored)
	text, _ := json.Marshal(r.stored) // A checkpoint can always be encoded.
	r.mu.Unlock()
	if !isChanged || r.isClosed {
		return nil
	}
	return store.WriteFile(r.path, text)
}

func (r *Record) noteWritten(at fsm.JournalPosition) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.written = at
}

// Close keeps the Record from writing to the data directory.
func (r *Record) Close() {
	r.saving.Lock()
	defer r.saving.Unlock()
	r.isClosed = true
}
