// Package store keeps a node's Raft log, vote and snapshots on disk.
//
// [Open] returns a [Store] with the three stores that hashicorp/raft needs. They are raft-wal,
// raft-boltdb and Raft's snapshot files, wrapped in layers that each correct one weakness of those
// libraries. A call from Raft passes through the layers in this order:
//
//	spacecheck.go refuses a write for which the disk has no room, without stopping the node
//	boundary.go   keeps the log consistent with the newest snapshot
//	sizes.go      knows the size of the log in bytes
//	raft.LogCache serves the newest entries from memory
//	chunked.go    deletes long ranges in pieces, so that appends do not wait for a compaction
//	speed.go      measures the appends, and finds that the disk is slow
//	failstop.go   stops the node when a write fails or hangs
//	checksums.go  detects damaged entries and a damaged vote
//	files.go      selects the backend of the log, and moves the watermark with the end of the log
//	watermark.go  keeps the watermark, which detects that the newest writes are lost
//	wal.go        adapts raft-wal, whose files are in segments.go; bolt.go adapts raft-boltdb
//
// Start reading at store.go, which assembles the layers. snapshotfiles.go adds checksums and
// incremental syncs to snapshots. formats.go and verify.go have the checks that run when a node
// starts. docs/decisions/storage.md gives the reasons for the design.
//
// space.go watches the file system and keeps a reserve of space. trim.go deletes what a snapshot has
// made unnecessary.
//
// This package is not a stable API.
package store
