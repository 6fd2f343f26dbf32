package server

import (
	"context"
	"fmt"

	"github.com/tkcoord/tkcoord/server/backup"
)

// openBackups compares the node's log with its backups, before the node serves.
func (s *Server) openBackups() error {
	if s.cfg.Backups.Dir == "" {
		return nil
	}
	w, err := backup.Open(s.cfg.Backups, s.node, s.cfg.Node.DataDir, s.log)
	if err != nil {
		return &BackupDirError{err}
	}
	s.backups = w
	return nil
}

// A BackupDirError is an error of Open that concerns Config.Backups.Dir, and not the data directory.
type BackupDirError struct{ Err error }

func (e *BackupDirError) Error() string { return fmt.Sprintf("--backup-dir: %v", e.Err) }
func (e *BackupDirError) Unwrap() error { return e.Err }

// startBackups starts the backups as soon as the node is a working member, unless ctx ends first. It always returns nil.
func (s *Server) startBackups(ctx context.Context) error {
	if s.backups != nil && s.WaitReady(ctx) == nil {
		s.backups.Start()
	}
	return nil
}

// closeBackups archives the last entries, unless the node was killed.
func (s *Server) closeBackups() {
	switch {
	case s.backups == nil:
	case s.killed.Err() != nil:
		s.backups.Abandon()
	default:
		s.backups.Close()
	}
}
