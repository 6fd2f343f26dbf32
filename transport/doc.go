// Package transport runs one node of a Raft cluster around the state machine of package fsm.
//
// A [Node] turns commands into log entries, applies committed entries to its [Replica], and does
// the leader's periodic work. The state machine is deterministic and does no I/O, so the disk, the
// network and the clocks are all handled here or in a sub-package:
//
//	store       the log, the vote and the snapshots on disk
//	stream      authenticated connections for Raft's traffic
//	gossip      discovery of other nodes and detection of their failures
//	membership  adding, promoting and removing servers; leadership transfer
//
// The package does not use gRPC. A node sends its own requests to other nodes through the [Peers]
// interface, which package server/route implements. Tests can replace the network, the disk and the
// clocks through [NodeConfig], and so run whole clusters under testing/synctest.
//
// # The path of a command
//
// [Node.Propose] queues a command on the leader. The [Proposer] collects the queued commands into a
// batch, stamps the batch with the [ClusterClock], and hands it to Raft as one entry. Once the
// entry is committed, every Replica applies it, and the leader returns the results to the callers.
// A caller must distinguish three outcomes: the command was applied; it was not proposed, so a
// retry is safe (for example [ErrNotLeader]); or it may or may not take effect
// ([ErrOutcomeUnknown]).
//
// # Reading order
//
// These files are the core:
//
//	node.go        how a node is opened, run and closed
//	leader.go      the leader's work
//	proposal.go    a command from the caller's side
//	proposer.go    batching
//	queue.go       which commands go into the next entry
//	replica.go     the adapter between Raft and the state machine
//	clocks.go      the cluster clock, and how the leader steers it
//	ticks.go       when an idle leader writes an entry
//	leadership.go  starting and stopping the leader's work
//	reads.go       linearizable reads that do not write to the log
//
// The other topics do not depend on each other. Start each one at its first file:
//
//	bootstrapping a cluster   bootstrap.go and bootstrap_*.go
//	the data directory        identity.go, seeds.go, removed.go, verifysnapshot.go
//	compaction and disk space compaction.go, diskspace.go, diskalarm.go, restriction.go
//	addresses of other nodes  directory.go, directoryprobe.go
//	fast failover             leadergone.go, silence.go
//	slow disks                slowdisk.go
//	health and status         ready.go, catchup.go, status.go, safetostop.go, digests.go, alarms.go
//	operations on members     memberview.go, audit.go
//	notices for edges         pushes.go, keychanges.go
//	cluster versions          clusterversion.go
//	backup and recovery       recover.go, offline.go, backup.go, superseded.go
//	regions                   region.go, parentcheck.go
//
// This package is not a stable API.
package transport
