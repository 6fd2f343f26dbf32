package cli

import (
	"errors"
	"fmt"
	"time"

	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/backup"
	"github.com/tkcoord/tkcoord/server/journal"
)

// backupOptions are the settings with which a node keeps backups by itself.
type backupOptions struct {
	dir   string // empty if the node keeps none
	every time.Duration
	keep  int
}

func defaultBackupOptions() backupOptions { return backupOptions{every: time.Hour, keep: 24} }

func (o *backupOptions) register(f *pflag.FlagSet) {
	f.StringVar(&o.dir, "backup-dir", "", "`directory` to which the node archives its log every second, for tkcoord snapshot restore")
	f.DurationVar(&o.every, "backup-every", o.every, "how often the node saves a snapshot in --backup-dir")
	f.IntVar(&o.keep, "backup-keep", o.keep, "`number` of snapshots that the node keeps in --backup-dir, with the log since the oldest")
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

func (o *backupOptions) config() backup.Config {
	return backup.Config{Dir: o.dir, Every: o.every, Keep: o.keep}
}

// checkNoBackups returns an error if a node without data has backups. The node has then most likely lost its disk or has not mounted
// it, and a bootstrap would grant every quota again.
func (o *serveOptions) checkNoBackups() error {
	if o.backups.dir == "" {
		return nil
	}
	exist, err := backup.Exist(o.backups.dir)
	if err != nil {
		return fmt.Errorf("--backup-dir: %w", err)
	}
	if !exist {
		return nil
	}
	return fmt.Errorf("--data: %s has no counts, but %s has backups, so a start would forget all usage: mount the right disk, "+
		"or run tkcoord snapshot restore %s --data %s, or move the backups away to begin anew",
		o.data, o.backups.dir, shellWord(o.backups.dir), shellWord(o.data))
}

// explainHistoryError adds advice to an error of server.Open about the backups or an older history. It returns nil for other errors.
func (o *serveOptions) explainHistoryError(err error) error {
	_, isAboutBackups := errors.AsType[*server.BackupDirError](err)
	keep := "to keep this older state and give up the later changes, " +
		"run tkcoord operator recover --data " + shellWord(o.data) + " --dry-run"
	switch isRolledBack := errors.Is(err, backup.ErrRolledBack) || errors.Is(err, journal.ErrRolledBack); {
	case isRolledBack && o.backups.dir != "":
		return hint(err, "mount the right disk, or move the data directory away and run tkcoord snapshot restore %s --data %s; %s",
			shellWord(o.backups.dir), shellWord(o.data), keep)
	case isRolledBack:
		return hint(err, "mount the right disk; %s", keep)
	case isAboutBackups:
		return hint(err, "the first start of a node needs a directory to which it can write")
	}
	return nil
}
