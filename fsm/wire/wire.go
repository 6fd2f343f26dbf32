// Package wire converts between the protobuf messages of the gRPC services and the types of the
// state machine. It performs no I/O and knows nothing of Raft, so the server, a region's link to
// its parent and the in-memory cluster of the tests all use the same conversions.
//
// The package is in the directory fsm because it knows the state machine's types, but it is not a part of the
// deterministic core. Package fsm never imports it, and no replica runs it while applying an entry,
// so it may use gRPC, contexts and the package time. TestLayout in internal/testing/repotest
// enforces that separation.
//
// For a call X, XCommand converts the request to a command, and XResponse converts the command's
// result to the response. For a value X, XToProto and XFromProto convert in each direction.
// [ErrorTable] converts between errors and gRPC statuses.
package wire

import (
	"fmt"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// Applied is the result of a command together with the log entry that carried the command.
type Applied struct {
	*fsm.Result
	// Index is the index of the log entry.
	Index  uint64
	Now    clock.Millis  // the cluster clock after the entry
	Waited time.Duration // how long the leader delayed the command in order to batch it with others
}

// Cluster is the part of a cluster's state that requests are checked against and responses report.
type Cluster struct {
	ID            string // empty until the node has learned it
	Recovery      fsm.Recovery
	PolicyVersion uint64
	Rates         clock.Rates // the clock error that holders must assume
}

// CheckID returns a status error if a request is addressed to a different cluster. An empty ID
// matches any cluster. A node that does not know its own ID yet leaves the check to the leader.
func (c Cluster) CheckID(wanted string) error {
	if wanted == "" || c.ID == "" || wanted == c.ID {
		return nil
	}
	return Error(codes.FailedPrecondition, fmt.Sprintf("cluster_id: got %q, this is cluster %q", wanted, c.ID),
		reason.OtherCluster, map[string]string{reason.ClusterIDKey: c.ID})
}

func tooMany(field string, n, limit int) error {
	return &fsm.FieldError{Field: field, Value: fmt.Sprintf("%d of them", n), Want: fmt.Sprintf("at most %d", limit)}
}
