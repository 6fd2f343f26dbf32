package gossip

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/hashicorp/memberlist"

	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// NodeInfo is the metadata that a node publishes about itself, through gossip and in the handshake
// of Raft connections. Only the handshake is authenticated; see directory.go in package transport.
type NodeInfo struct {
	Cluster   string
	ClusterID string // cluster identity (see package ident); empty until the node knows it
	Site      string // label of the node's location

	RaftAddress, GRPCAddress, HTTPAddress string

	Version    string // release of the program
	LogVersion uint32 // newest log format that the node can read

	HasState bool // Raft has a log entry, a term or a snapshot on the node
	Removed  bool // a leader has notified the node that an operator removed it
	Leaving  bool // the node is shutting down

	HasParent     bool // the node was started with --parent
	ReachesParent bool // the parent of the node's cluster has responded to the node's latest ping

	SlowDisk bool // the node's disk is slow; for display only

	NeverVotes bool // the node was started with --non-voter

	MemoryMiB uint32 // the memory that the node may use, or 0 if that is unknown
}

// CheckPeer returns an error if peer cannot belong to the same cluster as the node that n
// describes.
func (n *NodeInfo) CheckPeer(peer NodeInfo) error {
	switch {
	case peer.Cluster != n.Cluster:
		return fmt.Errorf("it belongs to cluster %q, this node to %q", peer.Cluster, n.Cluster)
	case ident.Supersedes(n.ClusterID, peer.ClusterID):
		return fmt.Errorf("%w: clear its data directory, and it joins as a new server", errOlderGeneration)
	case ident.Supersedes(peer.ClusterID, n.ClusterID):
		return fmt.Errorf("%w: clear the data directory of this node, and it joins as a new server", errNewerGeneration)
	case peer.ClusterID != n.ClusterID && peer.ClusterID != "" && n.ClusterID != "":
		return fmt.Errorf("%w: id %s, here %s", errNameConflict, peer.ClusterID, n.ClusterID)
	}
	return nil
}

// maxClusterID is the maximum length of a cluster identity: an id of 32 digits, a plus sign, and a
// generation of up to fsm.MaxGeneration.
const maxClusterID = 47

const nodeInfoVersion = 1

// Bits of the flag byte.
const (
	flagHasState = 1 << iota
	flagRemoved
	flagLeaving
	flagHasParent
	flagReachesParent
	flagSlowDisk
	flagNeverVotes
)

// errNodeInfo means that metadata cannot be decoded, because it is truncated or uses the encoding
// of a later release.
var errNodeInfo = errors.New("malformed node metadata")

// strings returns the text fields in the order of the encoding.
func (n *NodeInfo) strings() []*string {
	return []*string{&n.Cluster, &n.ClusterID, &n.Site, &n.RaftAddress, &n.GRPCAddress, &n.HTTPAddress, &n.Version}
}

func (n *NodeInfo) flags() (f byte) {
	for _, b := range []struct {
		set bool
		bit byte
	}{
		{n.HasState, flagHasState}, {n.Removed, flagRemoved}, {n.Leaving, flagLeaving},
		{n.HasParent, flagHasParent}, {n.ReachesParent, flagReachesParent}, {n.SlowDisk, flagSlowDisk},
		{n.NeverVotes, flagNeverVotes},
	} {
		if b.set {
			f |= b.bit
		}
	}
	return f
}

// Encode returns the encoding of n: a version byte, a flag byte, each string with its length, and
// then LogVersion and MemoryMiB as varints. Later releases may append fields without changing the version byte,
// because decoders ignore trailing bytes.
func (n *NodeInfo) Encode() []byte {
	b := []byte{nodeInfoVersion, n.flags()}
	for _, s := range n.strings() {
		b = binary.AppendUvarint(b, uint64(len(*s)))
		b = append(b, *s...)
	}
	return binary.AppendUvarint(binary.AppendUvarint(b, uint64(n.LogVersion)), uint64(n.MemoryMiB))
}

// maxFixedSize is the maximum size of the encoding, not counting the strings and their lengths.
const maxFixedSize = 2 + 2*binary.MaxVarintLen32

// checkSize returns an error if the encoded metadata could exceed memberlist's limit, allowing for
// the fields that can still grow.
func (n *NodeInfo) checkSize() error {
	size := maxFixedSize
	for _, s := range n.strings() {
		size += len(binary.AppendUvarint(nil, uint64(len(*s)))) + len(*s)
	}
	size += maxClusterID - min(len(n.ClusterID), maxClusterID)
	if size <= memberlist.MetaMaxSize {
		return nil
	}
	return fmt.Errorf("metadata needs %d bytes and %d fit: cluster has %d, site %d, raft address %d, grpc address %d, "+
		"http address %d, version %d",
		size, memberlist.MetaMaxSize, len(n.Cluster), len(n.Site), len(n.RaftAddress), len(n.GRPCAddress), len(n.HTTPAddress),
		len(n.Version))
}

// DecodeNodeInfo decodes the result of Encode, which may come from another release.
func DecodeNodeInfo(b []byte) (NodeInfo, error) {
	var n NodeInfo
	if len(b) < 2 {
		return NodeInfo{}, fmt.Errorf("%d bytes: %w", len(b), errNodeInfo)
	}
	if b[0] != nodeInfoVersion {
		return NodeInfo{}, fmt.Errorf("version %d, this node reads %d: %w", b[0], nodeInfoVersion, errNodeInfo)
	}
	f := b[1]
	n.HasState, n.Removed, n.Leaving = f&flagHasState != 0, f&flagRemoved != 0, f&flagLeaving != 0
	n.HasParent, n.ReachesParent = f&flagHasParent != 0, f&flagReachesParent != 0
	n.SlowDisk, n.NeverVotes = f&flagSlowDisk != 0, f&flagNeverVotes != 0
	r := infoReader{rest: b[2:]}
	for _, s := range n.strings() {
		*s = r.text()
	}
	n.LogVersion = r.uint32()
	n.MemoryMiB = r.uint32()
	if r.bad {
		return NodeInfo{}, errNodeInfo
	}
	return n, nil
}

// An infoReader decodes the fields of a NodeInfo. At the first missing or malformed field it sets
// bad, and the values that it returns from then on are meaningless.
type infoReader struct {
	rest []byte
	bad  bool
}

func (r *infoReader) take(n uint64) []byte {
	if r.bad || n > uint64(len(r.rest)) {
		r.bad, n = true, 0
	}
	head := r.rest[:n]
	r.rest = r.rest[n:]
	return head
}

// advance consumes the n bytes of a varint. As in binary.Uvarint, n <= 0 means that the varint was
// invalid.
func (r *infoReader) advance(n int) {
	if n <= 0 {
		r.bad, n = true, 0
	}
	r.take(uint64(n))
}

func (r *infoReader) text() string {
	n, size := binary.Uvarint(r.rest)
	r.advance(size)
	return string(r.take(n))
}

func (r *infoReader) uint32() uint32 {
	n, size := binary.Uvarint(r.rest)
	r.advance(size)
	if n > 1<<32-1 {
		r.bad = true
	}
	return uint32(n)
}
