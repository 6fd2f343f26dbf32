package transport

import (
	"errors"

	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/store"
)

// Errors of this package, grouped by when they occur.
var (
	// After the following errors, the command has not taken effect and never will, so it is safe to
	// retry on this node or on another one.

	// ErrNotLeader means that this node is not the leader, has not finished taking over as leader,
	// or could not confirm that it is still the leader.
	ErrNotLeader = hraft.ErrNotLeader

	// ErrClusterVersion means that the command needs a higher cluster version. The command succeeds
	// once all nodes are upgraded and the cluster version is raised.
	ErrClusterVersion = errors.New("the cluster version is too low for this: upgrade all nodes, then run `tkcoord operator raise-version`")

	// ErrNoSpace means that the leader, or so many voters that no majority remains, are short of
	// disk space. The command succeeds once they have room again.
	ErrNoSpace = store.ErrNoSpace

	// The following error occurs after a command was proposed.

	// ErrOutcomeUnknown means that the command was proposed and its result is not known. The
	// command may have been applied, may be applied later, or may never be applied.
	ErrOutcomeUnknown = hraft.ErrOutcomeUnknown

	// The following error occurs when a node name is resolved to a server id.

	// ErrAmbiguous means that several servers have the given node name. That happens when a node
	// has lost its disk and rejoined as a new server, and its old server is still in the
	// configuration.
	ErrAmbiguous = errors.New("several servers of that name")
)
