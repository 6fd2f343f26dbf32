package cli

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"
)

func newSnapshotCommand(a *cli) *cobra.Command {
	cmd := newGroupCommand("snapshot", "Save, inspect and restore snapshots of a cluster's state",
		newSnapshotSaveCommand(a),
		newSnapshotInspectCommand(a),
		newSnapshotRestoreCommand(a),
	)
	cmd.GroupID = groupCluster
	cmd.Example = `  tkcoord snapshot save backup.snap
  tkcoord snapshot save --every 1h --keep 48 backups
  tkcoord snapshot inspect backup.snap
  tkcoord snapshot restore backup.snap --data tkcoord-data --node-id a`
	return cmd
}

// saveOptions are the flags of tkcoord snapshot save.
type saveOptions struct {
	every     time.Duration // 0 saves one snapshot
	keep      int           // 0 keeps all snapshots
	overwrite bool
}

func newSnapshotSaveCommand(a *cli) *cobra.Command {
	var k saveOptions
	cmd := &cobra.Command{
		Use:   "save FILE|DIRECTORY",
		Short: "Save the state of a running cluster to a file",
		Long: `Save the state of a running cluster to a file: its policies, usage and grants.
The nodes keep serving in the meantime.

The command verifies the snapshot by restoring it in memory, which takes as much
memory as the state takes in a node. The file appears only after that. If the
argument is a directory, the file's name contains the current time. An existing
file is not replaced unless --overwrite is given. Keep copies on machines other
than the nodes.

With --every, the command runs until it is stopped. It reports failures and
retries, and keeps its schedule across restarts. After each new snapshot, --keep
deletes the oldest snapshots of the same cluster. --timeout is how long to wait
for the next chunk of the snapshot.`,
		Example: `  tkcoord snapshot save backup.snap
  tkcoord snapshot save --every 1h --keep 48 backups`,
		Args: wantArgs(1, 1, "one FILE or DIRECTORY"),
		RunE: func(cmd *cobra.Command, args []string) error {
			info, err := os.Stat(args[0])
			directory := err == nil && info.IsDir()
			switch {
			case k.every != 0 && k.every < time.Second:
				return usagef("--every: got %v, want at least 1s", k.every)
			case k.keep < 0:
				return usagef("--keep: got %d, want 1 or more, or 0 for all", k.keep)
			case (k.every > 0 || k.keep > 0) && errors.Is(err, fs.ErrNotExist):
				return hint(fmt.Errorf("there is no directory %s", args[0]),
					"it is not created automatically, so that an unmounted disk is noticed")
			case (k.every > 0 || k.keep > 0) && !directory:
				return usagef("--every and --keep need a directory, and %s is not one", args[0])
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			switch {
			case k.every > 0:
				a.saveEvery(cmd.Context(), c, args[0], k)
				return nil
			case directory:
				return a.saveInto(cmd.Context(), c, args[0], k.keep)
			}
			return a.saveAs(cmd.Context(), c, args[0], k.overwrite)
		},
	}
	f := cmd.Flags()
	f.DurationVar(&k.every, "every", 0, "save a snapshot into the directory at this interval")
	f.IntVar(&k.keep, "keep", 0, "`number` of this cluster's snapshots to keep in the directory; 0 keeps all")
	f.BoolVar(&k.overwrite, "overwrite", false, "replace the file if it exists")
	return cmd
}

func (a *cli) saveAs(ctx context.Context, c *client, path string, overwrite bool) error {
	if _, err := os.Lstat(path); err == nil && !overwrite {
		return errExists(path)
	}
	s, err := downloadSnapshot(ctx, c, filepath.Dir(path))
	if err != nil {
		return err
	}
	defer s.file.Discard()
	if err := s.file.Publish(path, overwrite); errors.Is(err, fs.ErrExist) {
		return errExists(path)
	} else if err != nil {
		return err
	}
	return a.showSaved(s, path)
}

func (a *cli) showSaved(s *downloadedSnapshot, path string) error {
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, newSnapshotReport(path, s.head, s.size))
	}
	return a.print("saved %s: cluster %s, entry %d, %d bytes\n", path, s.head.ClusterID, s.head.Index, s.size)
}
