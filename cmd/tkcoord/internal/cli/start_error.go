package cli

import (
	"errors"
	"io/fs"
	"net"
	"strings"
	"syscall"

	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/store"
)

// startErrorHints maps the errors that keep a node from starting to advice for the user. The first
// matching entry is used.
var startErrorHints = []struct {
	cause error
	hint  string
}{
	{syscall.EADDRINUSE, "another process is using that port: stop it, or choose another port"},
	{syscall.EADDRNOTAVAIL,
		"this machine has no such address: listen on a local address, and set --advertise to the host at which others reach it"},
	{fs.ErrPermission, "give the user that runs the node access to it, or choose another one"},
	{syscall.EROFS, "the disk is read-only: mount it for writing, or name another directory with --data"},
	{syscall.ENOSPC, "free some space, or name another directory with --data"},
	{syscall.EDQUOT, "free some space, or name another directory with --data"},
	{syscall.ENOTDIR, "--data must be a directory"},
	{transport.ErrHasOtherMembers, "on its own, it would grant the same budgets as they do: start it without --standalone; " +
		"if they are permanently lost, see docs/operators/recovery.md"},
	{transport.ErrAlreadyVotes, "start it without --non-voter; docs/operators/operations.md says how to take its vote away"},
	{store.ErrIncomplete, store.ResetAdvice},
	{store.ErrDamaged, damagedDiskHint},
	{store.ErrLocked, "another process runs on this --data directory: each node needs its own"},
}

// damagedDiskHint is the advice for a data directory whose contents are corrupt.
const damagedDiskHint = "if the other nodes serve, clear the data directory: the node then joins as a new server. If not, " +
	"see When nodes are lost in docs/operators/recovery.md first"

// explainStartError adds advice to an error that keeps a node from running.
func explainStartError(err error) error {
	if index, ok := haltingEntry(err); ok {
		return hint(err, "%s", haltHint(index))
	}
	if op, ok := errors.AsType[*net.OpError](err); ok && op.Op == "listen" && errors.Is(op, fs.ErrPermission) {
		return hint(err, "ports below 1024 need privileges: choose another port")
	}
	for _, row := range startErrorHints {
		if errors.Is(err, row.cause) {
			return hint(err, "%s", row.hint)
		}
	}
	// NB: Raft and bbolt format the errors of the disk with %v, which leaves only their text.
	for _, row := range startErrorHints {
		if strings.Contains(err.Error(), ": "+row.cause.Error()) {
			return hint(err, "%s", row.hint)
		}
	}
	return err
}
