package backup

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/transport"
)

// snapshotSuffix is the suffix of the snapshots in a directory.
const snapshotSuffix = ".snap"

// A Snapshot is a snapshot file, of which only the header has been read.
type Snapshot struct {
	Path    string
	Header  transport.BackupHeader
	Size    int64 // in bytes
	ModTime time.Time
}

// ReadSnapshotHeader describes a snapshot file.
func ReadSnapshotHeader(path string) (Snapshot, error) {
	info, err := os.Stat(path)
	if err != nil {
		return Snapshot{}, err
	}
	if !info.Mode().IsRegular() { // Opening a named pipe would block.
		return Snapshot{}, fmt.Errorf("%s is not a regular file", path)
	}
	f, err := os.Open(path)
	if err != nil {
		return Snapshot{}, err
	}
	defer f.Close()
	h, err := transport.ReadBackupHeader(f)
	if err != nil {
		return Snapshot{}, fmt.Errorf("%s: %w", path, err)
	}
	return Snapshot{path, h, info.Size(), info.ModTime()}, nil
}

// A Point is a log entry of one generation of a cluster.
type Point struct {
	Generation uint64
	transport.LogPosition
}

// Compare orders points by their generations and their indexes, so that a wrong clock cannot affect the order.
func (p Point) Compare(other Point) int {
	return cmp.Or(cmp.Compare(p.Generation, other.Generation), cmp.Compare(p.Index, other.Index))
}

// Point returns the last entry that the snapshot covers.
func (s *Snapshot) Point() Point {
	return Point{s.Header.Generation, transport.LogPosition{Index: s.Header.Index, Checksum: s.Header.EntryChecksum}}
}

// Contents lists the files of a directory of backups. It is not safe for concurrent use.
type Contents struct {
	Dir string
	// Snapshots is sorted by Snapshot.Point, newest first.
	Snapshots []Snapshot
	// Unreadable has an error for each file that is named like a snapshot, and whose header cannot be read.
	Unreadable []error

	// foreign is the path of a snapshot that OfCluster has left out, or "".
	foreign string
	// segments is sorted by generation and first index, oldest first.
	segments  []segment
	partials  []string // paths
	summaries *fileCache[segmentSummary]
}

// List reads a directory, and ignores the files that are no backups.
func List(dir string) (*Contents, error) { return list(dir, new(fileCache[segmentSummary])) }

func list(dir string, summaries *fileCache[segmentSummary]) (*Contents, error) {
	files, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	summaries.age()
	c := &Contents{Dir: dir, summaries: summaries}
	for _, file := range files {
		c.add(file.Name())
	}
	slices.SortFunc(c.Snapshots, func(a, b Snapshot) int { return cmp.Or(b.Point().Compare(a.Point()), cmp.Compare(b.Path, a.Path)) })
	slices.SortStableFunc(c.segments, func(a, b segment) int {
		return cmp.Or(cmp.Compare(a.generation, b.generation), cmp.Compare(a.first, b.first))
	})
	return c, nil
}

func (c *Contents) add(name string) {
	path := filepath.Join(c.Dir, name)
	switch s, isSegment := parseSegmentName(name); {
	case isSegment:
		s.path = path
		c.segments = append(c.segments, s)
	case strings.HasPrefix(name, ".tkcoord.") && strings.HasSuffix(name, partialSuffix):
		c.partials = append(c.partials, path)
	case strings.HasSuffix(name, snapshotSuffix):
		if snapshot, err := ReadSnapshotHeader(path); err == nil {
			c.Snapshots = append(c.Snapshots, snapshot)
		} else if !errors.Is(err, fs.ErrNotExist) { // Another node may just have deleted the file.
			c.Unreadable = append(c.Unreadable, err)
		}
	}
}

// IsEmpty reports whether the directory has no backups, not even damaged ones.
func (c *Contents) IsEmpty() bool { return len(c.Snapshots)+len(c.Unreadable)+len(c.segments) == 0 }

// OfCluster returns the files of the cluster with the given ID.
func (c *Contents) OfCluster(id string) *Contents {
	own := *c
	isForeign := func(s Snapshot) bool { return s.Header.ClusterID != id }
	if i := slices.IndexFunc(c.Snapshots, isForeign); i >= 0 {
		own.foreign = c.Snapshots[i].Path
	}
	own.Snapshots = slices.DeleteFunc(slices.Clone(c.Snapshots), isForeign)
	own.segments = slices.DeleteFunc(slices.Clone(c.segments), func(s segment) bool { return s.clusterID != id })
	return &own
}

// ofNode returns the files that the named node has written.
func (c *Contents) ofNode(name string) *Contents {
	own := *c
	own.Snapshots = slices.DeleteFunc(slices.Clone(c.Snapshots), func(s Snapshot) bool { return s.Header.Node != name })
	own.segments = slices.DeleteFunc(slices.Clone(c.segments), func(s segment) bool { return s.node != name })
	return &own
}

// summarize returns the summary of a segment. A file that cannot be read counts as one without intact frames.
func (c *Contents) summarize(s *segment) segmentSummary {
	sum, err := c.summaries.get(s.path, s.summarize)
	if err != nil {
		return segmentSummary{err: err}
	}
	return sum
}

// findLastFrame returns the frame with the highest index, and its generation, which is 0 if there is no frame.
func (c *Contents) findLastFrame() (generation uint64, last span) {
	isDone := make(map[string]bool) // by node; a node's later segments end later
	for _, s := range slices.Backward(c.segments) {
		if s.generation < generation {
			break
		}
		if isDone[s.node] {
			continue
		}
		sum := c.summarize(&s)
		isDone[s.node] = len(sum.spans) > 0
		if sum.lastFrame.last.Index > last.last.Index {
			generation, last = s.generation, sum.lastFrame
		}
	}
	return generation, last
}

// Newest returns the newest entry that the files of one cluster have or have had, or the zero Point if there is none.
func (c *Contents) Newest() Point {
	generation, frame := c.findLastFrame()
	candidates := []Point{{generation, frame.last}}
	if len(c.Snapshots) > 0 {
		candidates = append(candidates, c.Snapshots[0].Point())
	}
	if n := len(c.segments); n > 0 { // A segment gets its name only with its first frame, so the name counts even if the frame is damaged.
		candidates = append(candidates, Point{c.segments[n-1].generation, transport.LogPosition{Index: c.segments[n-1].first}})
	}
	return slices.MaxFunc(candidates, Point.Compare) // Of equal points, this is the first, which has a checksum.
}

// A storedSpan is a span that a segment has.
type storedSpan struct {
	span
	segment segment
}

// findSpansAfter returns the spans, of the generation of p, that end after p. unreadable is the error of a segment that may have
// further ones, or nil.
func (c *Contents) findSpansAfter(p Point) (spans []storedSpan, unreadable error) {
	// A node begins a segment where its previous one ends, or one frame before. So at most two of its segments begin before p and end
	// after it.
	earlier := make(map[string]int) // by node
	for _, s := range slices.Backward(c.segments) {
		if s.generation != p.Generation || earlier[s.node] == 2 {
			continue
		}
		if s.first <= p.Index+1 {
			earlier[s.node]++
		}
		sum := c.summarize(&s)
		unreadable = cmp.Or(unreadable, sum.err)
		for _, x := range sum.spans {
			if x.last.Index > p.Index {
				spans = append(spans, storedSpan{x, s})
			}
		}
	}
	return spans, unreadable
}

// chainAfter returns spans that continue p and each other, for as long as there are any.
func (c *Contents) chainAfter(p Point) (chain []storedSpan) {
	spans, _ := c.findSpansAfter(p)
	slices.SortFunc(spans, func(a, b storedSpan) int { return cmp.Compare(a.after.Index, b.after.Index) })
	reach := p.Index
	for _, s := range spans {
		if s.continues(reach) {
			chain = append(chain, s)
			reach = s.last.Index
		}
	}
	return chain
}

// abandonedAfter is for how long a file must have stayed unchanged before it counts as abandoned by its writer.
const abandonedAfter = time.Hour

func isAbandoned(path string) bool {
	info, err := os.Stat(path)
	return err == nil && time.Since(info.ModTime()) > abandonedAfter
}

// RemoveAbandoned deletes the temporary files that killed processes have left behind.
func (c *Contents) RemoveAbandoned() {
	for _, path := range c.partials {
		if isAbandoned(path) {
			_ = os.Remove(path) // The next call tries again.
		}
	}
}

// Prune deletes all but the newest keep snapshots of one cluster, and the segments that precede those. keep must be positive.
func (c *Contents) Prune(keep int) error {
	if len(c.Snapshots) == 0 {
		return nil
	}
	keep = min(keep, len(c.Snapshots))
	for _, s := range slices.Backward(c.Snapshots[keep:]) {
		if err := remove(s.Path); err != nil {
			return err
		}
	}
	c.Snapshots = c.Snapshots[:keep]
	oldest := c.Snapshots[keep-1].Point()
	var kept []segment
	for i, s := range c.segments {
		if !c.isObsolete(i, oldest) {
			kept = append(kept, s)
		} else if err := remove(s.path); err != nil {
			return err
		}
	}
	c.segments = kept
	return nil
}

// isObsolete reports whether c.segments[i] has no entry after a point, and will never get one.
func (c *Contents) isObsolete(i int, p Point) bool {
	s := &c.segments[i]
	if s.generation != p.Generation || s.first > p.Index {
		return s.generation < p.Generation
	}
	next := slices.IndexFunc(c.segments[i+1:], func(later segment) bool { return later.node == s.node })
	sum := c.summarize(s)
	if sum.err != nil {
		return next >= 0 && c.segments[i+1+next].first <= p.Index
	}
	return sum.lastFrame.last.Index <= p.Index && (next >= 0 || isAbandoned(s.path))
}

// remove deletes a file, unless another node has done so.
func remove(path string) error {
	if err := os.Remove(path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// A fileCache keeps what was computed from files, for as long as they are unchanged and in use. The zero value is empty.
type fileCache[V any] struct{ recent, older map[string]cachedFile[V] }

type cachedFile[V any] struct {
	info  fs.FileInfo
	value V
}

// get returns the result of compute for the file at path. Errors are not cached.
func (c *fileCache[V]) get(path string, compute func() (V, error)) (value V, _ error) {
	info, err := os.Stat(path)
	if err != nil {
		return value, err
	}
	if !info.Mode().IsRegular() {
		return value, fmt.Errorf("%s is not a regular file", path)
	}
	cached, ok := c.recent[path]
	if !ok {
		cached, ok = c.older[path]
	}
	isUnchanged := ok && cached.info.Size() == info.Size() && cached.info.ModTime().Equal(info.ModTime())
	if !isUnchanged {
		value, err = compute()
		if err != nil {
			return value, err
		}
		cached = cachedFile[V]{info, value}
	}
	if c.recent == nil {
		c.recent = make(map[string]cachedFile[V])
	}
	c.recent[path] = cached
	return cached.value, nil
}

// age forgets the files that were not used since the previous call.
func (c *fileCache[V]) age() { c.recent, c.older = nil, c.recent }
