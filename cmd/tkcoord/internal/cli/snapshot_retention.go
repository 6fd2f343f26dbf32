package cli

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/server/backup"
)

// saveInto saves a snapshot in dir, under a name with the current time, and then deletes the oldest
// snapshots beyond keep, unless that is 0.
func (a *cli) saveInto(ctx context.Context, c *client, dir string, keep int) error {
	before, err := backup.List(dir)
	if err != nil {
		return err
	}
	before.RemoveAbandoned()
	s, err := downloadSnapshot(ctx, c, dir)
	if err != nil {
		return err
	}
	defer s.file.Discard()
	earlier := before.OfCluster(s.head.ClusterID).Snapshots
	if saved := (backup.Snapshot{Header: s.head}); len(earlier) > 0 && earlier[0].Point().Compare(saved.Point()) > 0 {
		return hint(fmt.Errorf("the cluster has an older history than %s, so nothing was saved or deleted", earlier[0].Path),
			"see A volume was rolled back in docs/operators/recovery.md")
	}
	path, err := s.file.PublishSnapshot(&s.head)
	if err != nil {
		return err
	}
	if err := a.showSaved(s, path); err != nil || keep == 0 {
		return err
	}
	after, err := backup.List(dir)
	if err != nil {
		return err
	}
	return after.OfCluster(s.head.ClusterID).Prune(keep)
}

// saveRetryInterval is the longest wait before a failed save is retried.
const saveRetryInterval = time.Minute

// saveEvery calls saveInto at each interval until ctx is done, and writes each failure to stderr. After a restart it waits until the
// next snapshot is due, because otherwise a process in a restart loop would soon replace all older snapshots.
func (a *cli) saveEvery(ctx context.Context, c *client, dir string, o saveOptions) {
	wait := time.Duration(0)
	if all, err := backup.List(dir); err == nil && len(all.Snapshots) > 0 {
		wait = min(max(0, o.every-time.Since(all.Snapshots[0].ModTime)), o.every)
	}
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(wait):
		}
		wait = o.every
		begun := time.Now()
		if err := a.saveInto(ctx, c, dir, o.keep); err != nil && ctx.Err() == nil {
			wait = min(o.every, saveRetryInterval)
			fmt.Fprintf(a.stderr, "tkcoord: snapshot save: %s: will try again in %v: %s\n",
				formatSeconds(time.Now().UnixMilli()), wait, oneLine(err.Error()))
		}
		wait = max(0, wait-time.Since(begun))
	}
}

// listBackups lists a directory that must have the snapshots of exactly one cluster.
func listBackups(dir string) (*backup.Contents, error) {
	c, err := backup.List(dir)
	if err != nil {
		return nil, err
	}
	if len(c.Snapshots) == 0 {
		return nil, errors.Join(append([]error{fmt.Errorf("the directory %s has no snapshot", dir)}, c.Unreadable...)...)
	}
	first := c.Snapshots[0]
	for _, s := range c.Snapshots {
		if s.Header.ClusterID != first.Header.ClusterID {
			return nil, hint(fmt.Errorf("%s has snapshots of several clusters, such as %s and %s", dir, first.Path, s.Path),
				"move the snapshots of the other clusters away, or name a file")
		}
	}
	return c.OfCluster(first.Header.ClusterID), nil
}
