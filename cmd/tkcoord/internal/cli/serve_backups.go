package cli

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"time"

	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/server"
)

// backupOptions are the settings with which a node saves snapshots by itself, as tkcoord snapshot save --every does.
type backupOptions struct {
	dir string // empty if the node saves none
	saveOptions
}

func defaultBackupOptions() backupOptions {
	return backupOptions{saveOptions: saveOptions{every: time.Hour, keep: 24}}
}

func (o *backupOptions) register(f *pflag.FlagSet) {
	f.StringVar(&o.dir, "backup-dir", "", "`directory` in which the node keeps recent backups, for tkcoord snapshot restore")
	f.DurationVar(&o.every, "backup-every", o.every, "how often the node saves a backup in --backup-dir")
	f.IntVar(&o.keep, "backup-keep", o.keep, "`number` of backups that the node keeps in --backup-dir")
}

func (o *backupOptions) validate() error {
	var errs []error
	if o.every < time.Second {
		errs = append(errs, fmt.Errorf("--backup-every: got %v, want at least 1s", o.every))
	}
	if o.keep < 1 {
		errs = append(errs, fmt.Errorf("--backup-keep: got %d, want at least 1", o.keep))
	}
	if o.dir == "" && *o != defaultBackupOptions() {
		errs = append(errs, errors.New("--backup-every, --backup-keep: they need --backup-dir"))
	}
	return errors.Join(errs...)
}

// createDirectory creates the directory of the backups if there is to be one, and checks that the node can write to it.
func (o *backupOptions) createDirectory() error {
	if o.dir == "" {
		return nil
	}
	if err := os.MkdirAll(o.dir, 0o700); err != nil {
		return err
	}
	probe, err := newPartialSnapshot(partialPathIn(o.dir))
	if err != nil {
		return err
	}
	probe.discard()
	return nil
}

// run saves backups of s until ctx ends. It returns at once if the node is not to save any.
func (o *backupOptions) run(ctx context.Context, s *server.Server, log *slog.Logger) {
	if o.dir == "" {
		return
	}
	save := func() error {
		err := o.save(ctx, s)
		s.Services().SetBackupError(err)
		return err
	}
	saveEvery(ctx, o.dir, o.every, save, func(err error, retryIn time.Duration) {
		log.Error("the backup has failed", "directory", o.dir, "err", err, "retry_in", retryIn)
	})
}

// save saves one backup. Unlike tkcoord snapshot save, it does not restore the state to verify the file, for which the node has no
// memory to spare.
func (o *backupOptions) save(ctx context.Context, s *server.Server) error {
	removeAbandoned(o.dir)
	snapshot, err := newPartialSnapshot(partialPathIn(o.dir))
	if err != nil {
		return err
	}
	defer snapshot.discard()
	snapshot.head, snapshot.size, err = s.Services().WriteSnapshot(ctx, snapshot.file)
	if err != nil {
		return err
	}
	if err := snapshot.file.Sync(); err != nil {
		return err
	}
	if _, err := snapshot.publishIn(o.dir); err != nil {
		return err
	}
	return pruneSnapshots(o.dir, snapshot.head.ClusterID, o.keep)
}
