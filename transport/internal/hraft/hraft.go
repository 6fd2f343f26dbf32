// Package hraft supplies what transport and its sub-packages need from hashicorp/raft and do not
// find there: futures that respect a context, a bridge to log/slog, the index of the last entry that
// was really applied, proof of leadership for reads, and queries on a configuration.
package hraft

import "errors"

// Both the proposer and package membership report Raft's failures with these errors. Package
// transport exports them under the same names and documents them.
var (
	ErrNotLeader      = errors.New("not the leader")
	ErrOutcomeUnknown = errors.New("outcome unknown")
)
