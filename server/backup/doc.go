// Package backup keeps a directory of backups, from which a cluster can be restored as it was a second before its loss, or at any
// earlier moment. docs/decisions/backups.md gives the reasons for the design.
//
// The directory has two kinds of files. A snapshot has the whole state after one log entry; see transport.Backup. A segment has later
// log entries; see segment.go. The nodes of a cluster may share a directory, because their committed entries are equal.
//
// A [Writer] maintains the directory for a running node. [Contents.Restore] and [Contents.Replay] read it offline.
//
// This package is not a stable API.
package backup
