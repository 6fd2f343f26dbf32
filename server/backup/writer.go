package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/transport"
)

// Config says where and how a node keeps its backups. The zero value means that the node keeps none.
type Config struct {
	Dir string
	// Every is the interval of the snapshots, and Keep is how many of them stay in Dir. Both must be positive.
	Every time.Duration
	Keep  int
	// Delay is called before the Writer uses Dir. Tests use it to simulate a disk that hangs. It may be nil.
	Delay func()
}

const (
	// startTimeout and stopTimeout bound how long the start and the stop of a node wait for the directory.
	startTimeout = 5 * time.Second
	stopTimeout  = 2 * time.Second
	// maxLag is how old the newest moment that can be restored may get before Writer.Err reports it.
	maxLag = time.Minute
)

// A Writer keeps the backups of a running node. Its methods are safe for concurrent use.
//
// The node never waits for the Writer, because the Raft log is its queue. Two goroutines use the directory, and either may block there
// for good: an archiver appends the entries that the node has applied, and an inspector makes sure that a snapshot precedes them.
type Writer struct {
	cfg     Config
	node    *transport.Node
	dataDir string
	log     *slog.Logger
	history *historyGuard

	cancel   context.CancelFunc // ends both goroutines; nil before Start
	stopping chan struct{}      // closed by Close, to make the archiver do a last round
	stopped  chan struct{}      // closed when the archiver has ended
	resumed  chan struct{}      // has a token if the archiver has chosen the entry after which it continues

	mu sync.Mutex // guards the fields below, and is never held during I/O
	// archived is the last entry that the archiver has synced or skipped. It is zero until the archiver has chosen where it continues.
	archived Point
	// isRestorable is true if the latest inspection has found a snapshot and all entries after it, and none was skipped since.
	isRestorable bool
	// restorableAt is when the directory last had all entries that the node had applied, or when the Writer was started.
	restorableAt time.Time
	// wantsNewSegment is true if a snapshot was saved since the archiver has begun its segment.
	wantsNewSegment        bool
	archiveErr, inspectErr error
	isFailureLogged        bool
}

// Open returns the Writer of a node that has not served yet, and whose data directory is dataDir. It waits up to five seconds for the
// directory of the backups.
//
// Open fails with ErrRolledBack if the node is a lone voter. It fails because of an unusable directory only at the node's first start.
func Open(cfg Config, node *transport.Node, dataDir string, log *slog.Logger) (*Writer, error) {
	w := &Writer{
		cfg: cfg, node: node, dataDir: dataDir, log: log, history: openHistoryGuard(node, dataDir),
		stopping: make(chan struct{}), stopped: make(chan struct{}), resumed: make(chan struct{}, 1),
	}
	if node.IsNew() {
		_, err := withTimeout(func() (struct{}, error) { return struct{}{}, w.probe() })
		return w, err
	}
	logEnd := node.StoredLog()
	w.history.noteStart(logEnd)
	if !node.IsLoneVoter() { // The node may lag behind the others, so it compares the histories once it has caught up.
		return w, nil
	}
	found, err := withTimeout(func() (finding, error) {
		_, found, err := w.list(logEnd.ClusterID, new(fileCache[segmentSummary]))
		return found, err
	})
	if err == nil {
		err = w.history.check(found, logEnd.Generation, logEnd.Index)
	}
	if errors.Is(err, ErrRolledBack) {
		return nil, err
	}
	w.setErr(&w.archiveErr, err)
	return w, nil
}

var errNoResponse = fmt.Errorf("the directory has not responded for %v", startTimeout)

// withTimeout returns the result of f, or an error if f takes longer than startTimeout.
func withTimeout[R any](f func() (R, error)) (result R, _ error) {
	type outcome struct {
		result R
		err    error
	}
	done := make(chan outcome, 1)
	go func() { // Nothing can end a call that hangs in the file system.
		result, err := f()
		done <- outcome{result, err}
	}()
	select {
	case o := <-done:
		return o.result, o.err
	case <-time.After(startTimeout):
		return result, errNoResponse
	}
}

// Exist reports whether dir has any backups. It waits up to five seconds for the directory.
func Exist(dir string) (bool, error) {
	return withTimeout(func() (bool, error) {
		c, err := List(dir)
		if errors.Is(err, fs.ErrNotExist) {
			return false, nil
		}
		return err == nil && !c.IsEmpty(), err
	})
}

// probe checks that the node can write to the directory.
func (w *Writer) probe() error {
	w.delay()
	if err := os.MkdirAll(w.cfg.Dir, 0o700); err != nil {
		return err
	}
	f, err := CreatePartial(w.cfg.Dir)
	if err == nil {
		f.Discard()
	}
	return err
}

func (w *Writer) delay() {
	if w.cfg.Delay != nil {
		w.cfg.Delay()
	}
}

// list returns the files of a cluster. It creates the directory only if the node has never used it, because its disk may not be mounted.
func (w *Writer) list(clusterID string, summaries *fileCache[segmentSummary]) (*Contents, finding, error) {
	w.delay()
	mountPoint, hasUsed := w.history.recallUse(w.cfg.Dir)
	if !hasUsed {
		if err := os.MkdirAll(w.cfg.Dir, 0o700); err != nil {
			return nil, finding{}, err
		}
	}
	all, err := list(w.cfg.Dir, summaries)
	if errors.Is(err, fs.ErrNotExist) {
		err = fmt.Errorf("%s is gone, and is not created again because its disk may not be mounted", w.cfg.Dir)
	}
	if err != nil {
		return nil, finding{}, err
	}
	id, err := readDirectoryID(w.cfg.Dir, mountPoint)
	if err != nil {
		return nil, finding{}, err
	}
	if id != "" {
		w.history.noteUse(w.cfg.Dir)
	}
	c := all.OfCluster(clusterID)
	return c, finding{id, c.Newest(), c.ofNode(w.node.ID()).Newest()}, nil
}

// errNoLeader means that the Writer has to wait for a leader. That is no failure of the backups.
var errNoLeader = errors.New("the node has not caught up with a leader")

// listVerified returns the files of the node's cluster, and the node's generation. It fails with ErrRolledBack or errNoLeader unless the
// node may add to those files and prune them.
func (w *Writer) listVerified(ctx context.Context, summaries *fileCache[segmentSummary]) (_ *Contents, generation uint64, _ error) {
	notice := w.node.Replica().Notice()
	generation = notice.Recovery.Generation
	c, found, err := w.list(notice.ClusterID, summaries)
	if err != nil {
		return nil, 0, err
	}
	mayLag := found.newest.Generation == generation && found.newest.Index > w.node.AppliedPosition().Index
	if ctx.Err() != nil || (mayLag && !w.node.CatchUp(ctx)) {
		return nil, 0, errNoLeader
	}
	return c, generation, w.history.check(found, generation, w.node.AppliedPosition().Index)
}

// Start begins to write backups. The node must have joined its cluster. The caller must call Close or Abandon afterwards.
func (w *Writer) Start() {
	ctx, cancel := context.WithCancel(context.Background())
	w.mu.Lock()
	w.cancel, w.restorableAt = cancel, time.Now()
	w.mu.Unlock()
	go func() {
		defer close(w.stopped)
		(&archiver{Writer: w}).run(ctx)
	}()
	go (&inspector{Writer: w}).run(ctx)
}

// Close archives the node's last entries, unless that takes more than two seconds, and then calls Abandon. The node must still be open.
func (w *Writer) Close() {
	w.mu.Lock()
	isStarted := w.cancel != nil
	w.mu.Unlock()
	if isStarted {
		close(w.stopping)
		select {
		case <-w.stopped:
		case <-time.After(stopTimeout):
			w.log.Warn("the last entries were not backed up, because the directory does not respond", "directory", w.cfg.Dir)
		}
	}
	w.Abandon()
}

// Abandon stops the Writer without waiting for it.
func (w *Writer) Abandon() {
	w.mu.Lock()
	if w.cancel != nil {
		w.cancel()
	}
	w.mu.Unlock()
	w.history.close()
}

// Dir returns the absolute path of the directory.
func (w *Writer) Dir() string { return absolutePath(w.cfg.Dir) }

// Err returns why the directory is not kept up to date, or nil. The error wraps ErrRolledBack if that is the reason.
func (w *Writer) Err() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if errors.Is(w.inspectErr, ErrRolledBack) {
		return w.inspectErr
	}
	if err := cmp.Or(w.archiveErr, w.inspectErr); err != nil {
		return err
	}
	if lag := time.Since(w.restorableAt); w.cancel != nil && lag > maxLag {
		return fmt.Errorf("a restore would lose at least the last %v, because the directory is slow or hangs", lag.Round(time.Second))
	}
	return nil
}

// setErr sets w.archiveErr or w.inspectErr, and logs when the backups begin or cease to fail.
func (w *Writer) setErr(field *error, err error) {
	w.mu.Lock()
	*field = err
	failure := cmp.Or(w.archiveErr, w.inspectErr)
	hasChanged := w.isFailureLogged != (failure != nil)
	w.isFailureLogged = failure != nil
	w.mu.Unlock()
	switch {
	case hasChanged && failure != nil:
		w.log.Error("the backup has failed; the node serves on, and tries again", "directory", w.cfg.Dir, "err", failure)
	case hasChanged:
		w.log.Info("backups are written again", "directory", w.cfg.Dir)
	}
}
