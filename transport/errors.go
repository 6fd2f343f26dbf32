package transport

import (
	"errors"

	"github.com/tkcoord/tkcoord/transport/internal/hraft"
)

// Errors of this package, grouped by when they occur.
var (
	// Before proposing: nothing was written anywhere. It is safe to ask again,
	// here or at another node.

	// ErrNotLeader: this node does not lead, does not lead yet, or could not
	// confirm that it still does.
	ErrNotLeader = hraft.ErrNotLeader

	// ErrClusterVersion: the command needs a higher level than the cluster has. It works
	// once all nodes are upgraded and the level is raised.
	ErrClusterVersion = errors.New("the cluster's level is too low for this: upgrade all nodes, then see `tkcoord cluster-version`")

	// After proposing.

	// ErrOutcomeUnknown: the command was proposed and its result is not known. It
	// may have been applied, may be applied later, or never.
	ErrOutcomeUnknown = hraft.ErrOutcomeUnknown

	// When a node name is resolved to a server.

	// ErrAmbiguous: several servers have the name. A node that lost its disk came
	// back as a new server, and the old one is still in the cluster.
	ErrAmbiguous = errors.New("several servers of that name")
)
