package cli

import (
	"errors"
	"io/fs"
	"strings"
	"syscall"

	"github.com/tkcoord/tkcoord/transport/store"
)

// startErrorHints say what to change when a node does not start. The first that fits
// counts.
var startErrorHints = []struct {
	is   error
	with string // in the text, too; "" is any
	hint string
}{
	{syscall.EADDRINUSE, "", "another process has that port: end it, or choose another port"},
	{syscall.EADDRNOTAVAIL, "",
		"this machine has no such address: listen on one that it has, and say with --advertise how others reach it"},
	{fs.ErrPermission, "listen", "ports below 1024 need more rights: choose another port"},
	{fs.ErrPermission, "", "give the user that runs the node access to it, or choose another one"},
	{syscall.EROFS, "", "the disk is read-only: mount it for writing, or name another directory with --data"},
	{syscall.ENOSPC, "", "make room, or name another directory with --data"},
	{syscall.EDQUOT, "", "make room, or name another directory with --data"},
	{syscall.ENOTDIR, "", "--data must be a directory"},
	{store.ErrDamaged, "", damagedDiskHint},
	{errors.New("timeout"), "open log", "another process runs on this --data directory: each node needs its own"},
}

// damagedDiskHint says what helps if a disk changed what was written to it.
const damagedDiskHint = "if the other nodes serve, clear the data directory: the node then joins as a new server. If not, " +
	"see When nodes are lost in docs/operations.md first"

// explainStartError adds to an error what may help. NB: it also looks at the text, since
// raft's stores and memberlist do not wrap what went wrong below them.
func explainStartError(err error) error {
	if index, ok := haltingEntry(err); ok {
		return hint(err, "%s", haltHint(index))
	}
	text := err.Error()
	for _, f := range startErrorHints {
		if (errors.Is(err, f.is) || strings.Contains(text, f.is.Error())) && strings.Contains(text, f.with) {
			return hint(err, "%s", f.hint)
		}
	}
	return err
}
