package transport

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"io"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// A backup is a snapshot in a file of its own, which says by itself what it is:
//
//	a BackupHeader as one line of JSON | the state, as in a snapshot of raft | sha256 of all before
//
// The node that makes it computes the hash, so whoever keeps the file can tell whether it
// is what the node sent.

// A BackupHeader says what a backup has. Its members are only for people: a cluster that is
// restored begins with one node.
type BackupHeader struct {
	Version        int            `json:"tkcoord_snapshot"` // of the layout of the file
	Cluster        string         `json:"cluster"`
	ClusterID      string         `json:"cluster_id"`
	Generation     uint64         `json:"generation"`
	ClusterVersion fsm.Format     `json:"cluster_version"`
	Index          uint64         `json:"index"`    // of the last entry in it
	Clock          clock.Millis   `json:"clock_ms"` // the cluster clock then
	Wall           clock.Millis   `json:"wall_ms"`  // the clock of the node then
	Node           string         `json:"node_id"`  // which made it
	Members        []BackupMember `json:"members"`
}

// A BackupMember is a server that the cluster had.
type BackupMember struct {
	ServerID    string `json:"server_id"`
	RaftAddress string `json:"raft_address"`
	Voter       bool   `json:"voter"`
}

const (
	backupVersion   = 1
	maxBackupHeader = 64 << 10 // bytes
)

// ErrBackup is wrapped by every error about the content of a backup.
var ErrBackup = errors.New("not a whole snapshot")

// A Backup is a view of the state that is yet to be written.
type Backup struct {
	Header BackupHeader
	view   snapshotWriter
}

// Backup returns the state as it is now, with all that the leader had acknowledged when
// it was asked. It fails with ErrNotLeader if there is no leader, or if it changes.
func (n *Node) Backup(ctx context.Context) (*Backup, error) {
	if !n.awaitCatchUp(ctx, n.LeaderChanged()) {
		return nil, fmt.Errorf("%w: and this node cannot find out what the newest entry is", ErrNotLeader)
	}
	view := n.replica.Freeze()
	h := BackupHeader{
		Version: backupVersion, Cluster: n.cfg.Cluster, ClusterID: view.ClusterID(), Generation: view.Generation(),
		ClusterVersion: view.ClusterVersion(), Index: view.Index(), Clock: view.Now(), Wall: n.cfg.Clocks.Wall(), Node: n.cfg.ID,
	}
	h.Members = backupMembers(n.members.Configuration())
	return &Backup{h, snapshotWriter{view, n.log, n.replica}}, nil
}

// Release ends the backup, written or not. Until then the node copies what it writes to.
func (b *Backup) Release() { b.view.Release() }

// RecordBackup notes for Status that somebody was sent a whole backup now.
func (n *Node) RecordBackup() { n.lastBackup.Store(int64(n.cfg.Clocks.Wall())) }

// WriteTo streams the backup. It can be called once.
func (b *Backup) WriteTo(w io.Writer) (int64, error) {
	sum := sha256.New()
	out := &countingWriter{w: io.MultiWriter(w, sum)}
	head, err := json.Marshal(b.Header)
	if err != nil {
		return 0, err
	}
	_, err = out.Write(append(head, '\n'))
	if err == nil {
		_, err = b.view.writeCompressed(out)
	}
	if err != nil {
		return out.n, fmt.Errorf("write the snapshot: %w", err)
	}
	last, err := w.Write(sum.Sum(nil))
	return out.n + int64(last), err
}

type countingWriter struct {
	w io.Writer
	n int64
}

func (c *countingWriter) Write(b []byte) (int, error) {
	n, err := c.w.Write(b)
	c.n += int64(n)
	return n, err
}

// ReadBackup reads a backup to its end, verifies its checksum and restores its state. It fails with
// ErrBackup if the backup is damaged or its state cannot be restored.
func ReadBackup(r io.Reader) (h BackupHeader, m *fsm.Machine, err error) {
	in := &hashingReader{bufio.NewReaderSize(r, maxBackupHeader+sha256.Size), sha256.New()}
	line, err := in.from.ReadSlice('\n')
	if err != nil || json.Unmarshal(line, &h) != nil || h.Version == 0 {
		return h, nil, fmt.Errorf("%w: it does not begin as one of tkcoord", ErrBackup)
	}
	if h.Version != backupVersion {
		return h, nil, fmt.Errorf("%w: it has layout %d, this version of the program reads %d", ErrBackup, h.Version, backupVersion)
	}
	in.hash.Write(line)
	m, damage := readState(in)
	if _, err := io.Copy(io.Discard, in); err != nil { // what the state did not need
		return h, nil, err
	}
	want, err := io.ReadAll(in.from)
	if err != nil {
		return h, nil, err
	}
	if !bytes.Equal(want, in.hash.Sum(nil)) {
		return h, nil, fmt.Errorf("%w: its checksum is wrong: it was cut short or damaged", ErrBackup)
	}
	if damage != nil { // although it is what the node sent
		return h, nil, fmt.Errorf("%w: %w", ErrBackup, damage)
	}
	return h, m, nil
}

// A hashingReader reader reads and hashes all but the hash at the end.
type hashingReader struct {
	from *bufio.Reader // NB: not embedded, or io.Copy would pass Read by
	hash hash.Hash
}

func (s *hashingReader) Read(p []byte) (int, error) {
	ahead, err := s.from.Peek(min(len(p), s.from.Size()-sha256.Size) + sha256.Size)
	n := len(ahead) - sha256.Size
	if n <= 0 {
		return 0, err // which is there, since so little was read ahead
	}
	s.hash.Write(ahead[:n])
	copy(p, ahead[:n])
	_, err = s.from.Discard(n)
	return n, err
}
