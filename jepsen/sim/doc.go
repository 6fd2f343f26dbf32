// Package sim is a deterministic simulation of a whole cluster and its edges. It runs in one
// goroutine on virtual time, and makes every random choice from one seed, so the same seed produces
// the same trace, byte for byte.
//
// The state machine with its log encoding and snapshots, the clock source, and the SDK's edges are
// the production code. Raft, the network, the disks and the clocks are models that inject faults.
//
// docs/verification.md lists what is real, what is modeled and which properties are checked.
//
// This package is not a stable API.
package sim
