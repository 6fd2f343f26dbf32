package backup

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/store"
)

// ErrRolledBack means that the backups have entries that the node's log has never had, or has lost. That happens if a data directory is
// replaced by an older copy.
var ErrRolledBack = errors.New("the data directory has an older history than the backups")

// directoryIDFile is the name of a file with a random text, which tells a directory of backups from the empty mount point at its path.
const directoryIDFile = ".tkcoord-directory-id"

// readDirectoryID returns the ID of a directory. If there is none, it tries to create one, and returns "" if that fails. It fails if the
// directory has no ID and is no longer on the disk at mountPoint, which may be empty.
func readDirectoryID(dir, mountPoint string) (string, error) {
	path := filepath.Join(dir, directoryIDFile)
	id, err := os.ReadFile(path)
	if !errors.Is(err, fs.ErrNotExist) {
		return string(id), err
	}
	if mountPoint != "" && findMountPoint(dir) != mountPoint {
		return "", fmt.Errorf("the disk at %s is not mounted; if it is gone for good, choose another directory", mountPoint)
	}
	if f, err := CreatePartial(dir); err == nil {
		defer f.Discard()
		if _, err := f.WriteString(rand.Text()); err == nil {
			_ = f.Publish(path, false) // Another node may have been faster.
		}
	}
	id, _ = os.ReadFile(path)
	return string(id), nil
}

const (
	// historyFile is the name of a storedHistory in the data directory.
	historyFile = "backup-history"
	// maxLimits bounds storedHistory.Limits.
	maxLimits = 8
)

// A storedHistory is what a node remembers about its backups.
type storedHistory struct {
	// Path is the absolute path of the directory that the node has last read, and MountPoint is that of its disk. DirectoryID
	// identifies the directory that the node has last written to. All may be empty.
	Path        string `json:"path"`
	MountPoint  string `json:"mount_point"`
	DirectoryID string `json:"directory_id"`
	// Limits has at most one element for each directory, oldest first.
	Limits []historyLimit `json:"limits,omitempty"`
}

// A historyLimit is the highest index that the backups in one directory can have, if they belong to the node's history. It is needed
// because a rolled-back log soon overtakes the backups, and deletes the entries whose checksums would reveal the rollback.
type historyLimit struct {
	// DirectoryID is empty if the limit applies to any directory.
	DirectoryID string `json:"directory_id"`
	Generation  uint64 `json:"generation"`
	Index       uint64 `json:"index"`
	// IsProven is true if backups of another history were found beyond Index. Otherwise the node's log ended there at a start, since
	// which the node has not verified the directory. Other nodes may then have added later entries.
	IsProven bool `json:"proven,omitempty"`
}

func (l *historyLimit) appliesTo(directoryID string) bool {
	return l.DirectoryID == directoryID || l.DirectoryID == ""
}

// A finding is what a directory has of the node's cluster.
type finding struct {
	directoryID string
	// newest is the newest entry in all files, and newestOwn is that in the files of this node.
	newest, newestOwn Point
}

// A historyGuard keeps a node from adding to the backups of another history, and from pruning them. It is safe for concurrent use.
type historyGuard struct {
	node *transport.Node
	path string

	mu     sync.Mutex // guards the fields below, and the file
	stored storedHistory
	// isUnsaved is true if the file lacks a change of stored.
	isUnsaved bool
	// isClosed is true once the data directory may belong to another process.
	isClosed bool
}

func openHistoryGuard(node *transport.Node, dataDir string) *historyGuard {
	g := &historyGuard{node: node, path: filepath.Join(dataDir, historyFile)}
	if text, err := os.ReadFile(g.path); err != nil || json.Unmarshal(text, &g.stored) != nil {
		g.stored = storedHistory{}
	}
	return g
}

func (g *historyGuard) close() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.isClosed = true
}

// save writes g.stored if that has changed. After an error, the next call tries again. g.mu must be held.
func (g *historyGuard) save() error {
	if !g.isUnsaved || g.isClosed {
		return nil
	}
	text, _ := json.Marshal(g.stored) // The struct can always be encoded.
	err := store.WriteFile(g.path, text)
	g.isUnsaved = err != nil
	return err
}

func absolutePath(path string) string {
	if absolute, err := filepath.Abs(path); err == nil {
		return absolute
	}
	return path
}

// recallUse reports whether dir is the directory that the node has last read, and if so where its disk was mounted.
func (g *historyGuard) recallUse(dir string) (mountPoint string, hasUsed bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.stored.Path != absolutePath(dir) {
		return "", false
	}
	return g.stored.MountPoint, true
}

func (g *historyGuard) noteUse(dir string) {
	path, mountPoint := absolutePath(dir), findMountPoint(dir) // NB: The call may hang, so it must not hold g.mu.
	g.mu.Lock()
	defer g.mu.Unlock()
	if path != g.stored.Path || mountPoint != g.stored.MountPoint {
		g.stored.Path, g.stored.MountPoint, g.isUnsaved = path, mountPoint, true
	}
	_ = g.save()
}

// noteStart records where the node's log ends at its start. A node that has just joined a cluster may find the files of an earlier node
// with its name, so its log limits nothing.
func (g *historyGuard) noteStart(logEnd fsm.JournalPosition) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.stored.DirectoryID != "" || g.node.IsLoneVoter() {
		g.lowerLimit(historyLimit{DirectoryID: g.stored.DirectoryID, Generation: logEnd.Generation, Index: logEnd.Index})
	}
}

// lowerLimit stores a limit, unless its directory has a lower one. g.mu must be held.
func (g *historyGuard) lowerLimit(next historyLimit) {
	limits := g.stored.Limits
	i := slices.IndexFunc(limits, func(l historyLimit) bool { return l.DirectoryID == next.DirectoryID })
	if i >= 0 && limits[i].Generation == next.Generation {
		next.Index, next.IsProven = min(next.Index, limits[i].Index), next.IsProven || limits[i].IsProven
	}
	if i < 0 {
		g.stored.Limits, g.isUnsaved = append(limits[max(0, len(limits)+1-maxLimits):], next), true
	} else if limits[i] != next {
		limits[i], g.isUnsaved = next, true
	}
	_ = g.save() // If the data disk is full, the limit still holds until the node stops.
}

// check returns an error that wraps ErrRolledBack unless a directory belongs to the node's history. The node has the given generation,
// and has every entry of that history up to the index last. After a success, the node may write to the directory.
func (g *historyGuard) check(f finding, generation, last uint64) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	var err error
	switch {
	case f.newest.Generation > generation:
		return fmt.Errorf("%w: those have generation %d, and the node has %d", ErrRolledBack, f.newest.Generation, generation)
	case f.newest.Generation < generation:
	case f.newest.Index > last:
		err = fmt.Errorf("%w: those reach entry %d, and the node's log ends at %d", ErrRolledBack, f.newest.Index, last)
	case g.isOtherHistory(f):
		err = fmt.Errorf("%w: their entry %d is not the node's", ErrRolledBack, f.newest.Index)
	}
	if err != nil {
		g.lowerLimit(historyLimit{f.directoryID, generation, f.newest.Index - 1, true})
		return err
	}
	kept := slices.DeleteFunc(slices.Clone(g.stored.Limits), func(l historyLimit) bool { return l.appliesTo(f.directoryID) })
	if len(kept) < len(g.stored.Limits) || g.stored.DirectoryID != f.directoryID {
		g.stored.Limits, g.stored.DirectoryID, g.isUnsaved = kept, f.directoryID, true
	}
	return g.save() // A limit that stayed on disk would later be held against the node's own files.
}

// isOtherHistory reports whether the newest entry of a directory, whose index the node's log has reached, is not the node's. g.mu must
// be held.
func (g *historyGuard) isOtherHistory(f finding) bool {
	if data, err := g.node.ReadCommands(f.newest.Index); err == nil && f.newest.Checksum != 0 {
		return fsm.EntryChecksum(data) != f.newest.Checksum
	}
	return slices.ContainsFunc(g.stored.Limits, func(l historyLimit) bool {
		newest := f.newestOwn
		if l.IsProven {
			newest = f.newest
		}
		return l.appliesTo(f.directoryID) && newest.Generation == l.Generation && newest.Index > l.Index
	})
}
