package cli

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/transport"
)

// snapshotSuffix is the suffix of the snapshot files that tkcoord snapshot save keeps in a
// directory.
const snapshotSuffix = ".snap"

// A storedSnapshot is a snapshot file in a directory.
type storedSnapshot struct {
	path    string
	head    transport.BackupHeader
	modTime time.Time
}

// listSnapshots returns the snapshots in dir, newest first, and ignores other files. It sorts by
// generation and log index, so that a wrong clock cannot affect the order.
func listSnapshots(dir string) ([]storedSnapshot, error) {
	found, err := filepath.Glob(filepath.Join(escapeGlob(dir), "*"+snapshotSuffix))
	if err != nil {
		return nil, err
	}
	var all []storedSnapshot
	for _, path := range found {
		if k, ok := readSnapshotHeader(path); ok {
			all = append(all, k)
		}
	}
	slices.SortFunc(all, func(a, b storedSnapshot) int {
		return cmp.Or(cmp.Compare(b.head.Generation, a.head.Generation), cmp.Compare(b.head.Index, a.head.Index),
			cmp.Compare(b.path, a.path))
	})
	return all, nil
}

// chooseSnapshot returns path, or the newest snapshot in it if path is a directory. It fails if the
// directory has no snapshot, or has snapshots of several clusters.
func chooseSnapshot(path string) (string, error) {
	if info, err := os.Stat(path); err != nil || !info.IsDir() {
		return path, nil //nolint:nilerr // The caller reports the error when it opens the file.
	}
	all, err := listSnapshots(path)
	if err != nil {
		return "", err
	}
	if len(all) == 0 {
		return "", fmt.Errorf("the directory %s has no snapshot", path)
	}
	for _, k := range all {
		if k.head.ClusterID != all[0].head.ClusterID {
			return "", hint(fmt.Errorf("%s has snapshots of several clusters", path), "name a file, such as %s or %s", all[0].path, k.path)
		}
	}
	return all[0].path, nil
}

// readSnapshotHeader reads the header, which is the first line of a snapshot file. ok is false if
// path is not a readable snapshot.
func readSnapshotHeader(path string) (k storedSnapshot, ok bool) {
	f, err := os.Open(path)
	if err != nil {
		return k, false
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil || !info.Mode().IsRegular() {
		return k, false
	}
	line, err := bufio.NewReaderSize(f, 64<<10).ReadSlice('\n')
	if err != nil || json.Unmarshal(line, &k.head) != nil || k.head.Version == 0 {
		return k, false
	}
	k.path, k.modTime = path, info.ModTime()
	return k, true
}

// saveInto saves a snapshot in dir, under a name with the current time, and then deletes the oldest
// snapshots beyond keep.
func (a *cli) saveInto(ctx context.Context, c *client, dir string, keep int) error {
	removeAbandoned(dir)
	s, err := downloadSnapshot(ctx, c, partialPathIn(dir))
	if err != nil {
		return err
	}
	defer s.discard()
	path, err := s.publishIn(dir)
	if err != nil {
		return err
	}
	return errors.Join(a.showSaved(s, path), pruneSnapshots(dir, s.head.ClusterID, keep))
}

// partialPathIn returns the argument of newPartialSnapshot for a snapshot that will be published in dir.
func partialPathIn(dir string) string { return filepath.Join(dir, "tkcoord"+snapshotSuffix) }

// publishIn publishes the snapshot in dir, under a name with the current time, and returns its path.
func (s *partialSnapshot) publishIn(dir string) (string, error) {
	path := filepath.Join(dir, fmt.Sprintf("%s-%s%s", s.head.Cluster, time.Now().UTC().Format("20060102T150405.000Z"), snapshotSuffix))
	return path, s.publish(path, false)
}

// pruneSnapshots deletes all but the newest keep snapshots of a cluster. If keep is 0, it deletes
// none.
func pruneSnapshots(dir, clusterID string, keep int) error {
	all, err := listSnapshots(dir)
	if err != nil || keep == 0 {
		return err
	}
	var errs []error
	for _, k := range all {
		if k.head.ClusterID != clusterID {
			continue
		}
		keep--
		if keep < 0 {
			errs = append(errs, os.Remove(k.path))
		}
	}
	return errors.Join(errs...)
}

// removeAbandoned deletes temporary files that are older than an hour. A command that is killed
// during a download leaves such a file behind.
func removeAbandoned(dir string) {
	// Glob fails only for a malformed pattern.
	found, _ := filepath.Glob(filepath.Join(escapeGlob(dir), ".tkcoord"+snapshotSuffix+".*"+partialSuffix))
	for _, path := range found {
		if info, err := os.Stat(path); err == nil && time.Since(info.ModTime()) > time.Hour {
			_ = os.Remove(path) // the next save tries again
		}
	}
}

// escapeGlob escapes the characters of dir that have a special meaning to filepath.Glob.
func escapeGlob(dir string) string {
	var out []rune
	for _, r := range dir {
		if r == '*' || r == '?' || r == '[' || r == '\\' && filepath.Separator != '\\' {
			out = append(out, '\\')
		}
		out = append(out, r)
	}
	return string(out)
}

// saveRetryInterval is the longest wait before a failed save is retried.
const saveRetryInterval = time.Minute

// saveEvery calls save, which saves a snapshot in dir, at each interval until ctx is done, and passes each failure to report. After
// a restart it waits until the next snapshot is due, because otherwise a process in a restart loop would soon replace all older
// snapshots.
func saveEvery(ctx context.Context, dir string, interval time.Duration, save func() error, report func(err error, retryIn time.Duration)) {
	wait := time.Duration(0)
	if all, err := listSnapshots(dir); err == nil && len(all) > 0 {
		wait = min(max(0, interval-time.Since(all[0].modTime)), interval)
	}
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(wait):
		}
		wait = interval
		begun := time.Now()
		if err := save(); err != nil && ctx.Err() == nil {
			wait = min(interval, saveRetryInterval)
			report(err, wait)
		}
		wait = max(0, wait-time.Since(begun))
	}
}

// reportFailedSave writes a failure of tkcoord snapshot save --every to stderr.
func (a *cli) reportFailedSave(err error, retryIn time.Duration) {
	fmt.Fprintf(a.stderr, "tkcoord: snapshot save: %s: will try again in %v: %s\n",
		formatSeconds(time.Now().UnixMilli()), retryIn, oneLine(err.Error()))
}
