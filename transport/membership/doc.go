// Package membership decides which servers are in the Raft configuration and which of them vote.
//
// Every node runs a [Controller]. On the leader, the Controller compares the configuration with the
// nodes in a [Directory]. It adds new nodes as non-voters, follows changes of address, promotes
// servers that have caught up, and removes servers that have been dead for Config.DeadAfter. It
// makes one change at a time, and refuses a change that would cost the cluster its quorum. On every
// node, the Controller detects whether the node itself was removed.
//
// Read the files in this order:
//
//	controller.go   the Controller, and what it does on every node
//	reconcile.go    the next change to make, as a function of the configuration and the directory
//	replacement.go  how a node that lost its disk takes over the vote of its old server
//	votes.go        which servers vote, by the rules of package placement
//	leader.go       the leader's loop, which makes those changes
//	change.go       changes that an operator requests, and how any change is submitted to Raft
//	autopilot.go    health checks by hashicorp/raft-autopilot, with our own rules in promoter.go
//	contact.go      which followers do not answer heartbeats
//	transfer.go     leadership transfer
//
// ErrNotLeader and ErrOutcomeUnknown in this package's documentation are the errors that package
// transport exports under those names.
//
// This package is not a stable API.
package membership
