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
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// A backup is a snapshot in a single, self-describing file:
//
//		a BackupHeader as one line of JSON | the state, as in a Raft snapshot | SHA-256 of both
//
// The node that creates the backup computes the hash, so the owner of the file can verify that the
// file is exactly what the node sent.

// A BackupHeader describes the contents of a backup. Members is only informational, because a
// restored cluster always starts with a single node.
type BackupHeader struct {
	Version        int            `json:"tkcoord_snapshot"` // version of the file layout
	Cluster        string         `json:"cluster"`
	ClusterID      string         `json:"cluster_id"`
	Generation     uint64         `json:"generation"`
	ClusterVersion fsm.Format     `json:"cluster_version"`
	Index          uint64         `json:"index"`    // last log entry in the backup
	Clock          clock.Millis   `json:"clock_ms"` // cluster clock at the time of the backup
	Wall           clock.Millis   `json:"wall_ms"`  // the node's wall clock at that time
	Node           string         `json:"node_id"`  // node that created the backup
	Members        []BackupMember `json:"members"`
	Standalone     bool           `json:"standalone,omitempty"` // the node was standalone
	// EntryChecksum is LogPosition.Checksum for Index.
	EntryChecksum uint32 `json:"entry_checksum,omitempty"`
	// IsContinuous is true if the node has also archived the later entries, beside the file.
	IsContinuous bool `json:"continuous,omitempty"`
}

// A BackupMember is a server that was in the Raft configuration when a backup was taken.
type BackupMember struct {
	ServerID    string `json:"server_id"`
	RaftAddress string `json:"raft_address"`
	Voter       bool   `json:"voter"`
	// GRPCAddress is empty if it is not known.
	GRPCAddress string `json:"grpc_address,omitempty"`
}

const (
	backupVersion   = 1
	maxBackupHeader = 64 << 10 // bytes
)

// ErrBackup is wrapped by every error that reports invalid contents of a backup.
var ErrBackup = errors.New("not a valid snapshot file")

// A Backup is a frozen view of the state, which WriteTo writes as a backup file. The caller must
// call Release.
type Backup struct {
	Header BackupHeader
	view   snapshotWriter
}

// Backup returns the current state, which includes every command that the leader had acknowledged
// before the call. It fails with ErrNotLeader if there is no leader, or if the leader changes
// during the call.
func (n *Node) Backup(ctx context.Context) (*Backup, error) {
	if !n.awaitCatchUp(ctx, n.LeaderChanged()) {
		return nil, fmt.Errorf("%w: this node cannot catch up with a leader", ErrNotLeader)
	}
	if err := n.replica.AwaitRoomForView(ctx); err != nil {
		return nil, err
	}
	view := n.replica.Freeze()
	h := BackupHeader{
		Version: backupVersion, Cluster: n.cfg.Cluster, ClusterID: view.ClusterID(), Generation: view.Generation(),
		ClusterVersion: view.ClusterVersion(), Index: view.Index(), Clock: view.Now(), Wall: n.cfg.Clocks.Wall(), Node: n.cfg.ID,
	}
	h.EntryChecksum = n.positionOf(h.Index).Checksum
	h.Members, h.Standalone = backupMembers(n.members.Configuration()), n.cfg.IsStandalone
	for _, known := range n.Members() {
		if i := slices.IndexFunc(h.Members, func(m BackupMember) bool { return m.ServerID == known.ServerID }); i >= 0 {
			h.Members[i].GRPCAddress = known.GRPCAddress
		}
	}
	return &Backup{h, snapshotWriter{view, n.log, n.replica}}, nil
}

// Release frees the backup's view of the state, whether or not the backup was written. Until then,
// the node has to copy the parts of the state that it modifies.
func (b *Backup) Release() { b.view.Release() }

// RecordBackup records that a complete backup has the state as of the given moment. Status reports the latest such moment.
func (n *Node) RecordBackup(at time.Time) {
	n.lastBackup.Store(int64(n.cfg.Clocks.Wall()) - time.Since(at).Milliseconds())
}

// WriteTo writes the backup file to w. It may be called only once.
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

// ReadBackupHeader reads the header of a backup. It fails with ErrBackup if r begins with none.
func ReadBackupHeader(r io.Reader) (BackupHeader, error) {
	return parseBackupHeader(bufio.NewReader(io.LimitReader(r, maxBackupHeader)).ReadBytes('\n'))
}

// parseBackupHeader decodes the result of reading the first line of a backup.
func parseBackupHeader(line []byte, readErr error) (h BackupHeader, _ error) {
	if readErr != nil || json.Unmarshal(line, &h) != nil || h.Version == 0 {
		return h, fmt.Errorf("%w: it does not begin with a tkcoord header", ErrBackup)
	}
	return h, nil
}

// ReadBackup reads a backup to its end, verifies its checksum and restores its state. It fails with
// ErrBackup if the backup is damaged or its state cannot be restored.
func ReadBackup(r io.Reader) (h BackupHeader, m *fsm.Machine, err error) {
	h, err = readBackup(r, func(state io.Reader) (err error) {
		m, err = readState(state)
		return err
	})
	if err != nil {
		return h, nil, err
	}
	return h, m, nil
}

// VerifyBackup returns the error of ReadBackup, but needs no memory for the keys of the state.
func VerifyBackup(r io.Reader) error {
	_, err := readBackup(r, func(state io.Reader) error { return decompressState(state, fsm.Verify) })
	return err
}

// readBackup implements ReadBackup, and passes the compressed state to restore.
func readBackup(r io.Reader, restore func(io.Reader) error) (BackupHeader, error) {
	in := &hashingReader{bufio.NewReaderSize(r, maxBackupHeader+sha256.Size), sha256.New()}
	line, err := in.from.ReadSlice('\n')
	h, err := parseBackupHeader(line, err)
	if err != nil {
		return h, err
	}
	if h.Version != backupVersion {
		return h, fmt.Errorf("%w: it has file layout %d, but this release reads only layout %d", ErrBackup, h.Version, backupVersion)
	}
	in.hash.Write(line)
	restoreErr := restore(in)
	if _, err := io.Copy(io.Discard, in); err != nil { // hash the bytes that restore left unread
		return h, err
	}
	want, err := io.ReadAll(in.from)
	if err != nil {
		return h, err
	}
	if !bytes.Equal(want, in.hash.Sum(nil)) {
		return h, fmt.Errorf("%w: its checksum is wrong: the file is truncated or damaged", ErrBackup)
	}
	if restoreErr != nil { // the file is intact, but its state cannot be restored
		return h, fmt.Errorf("%w: %w", ErrBackup, restoreErr)
	}
	return h, nil
}

// A hashingReader reads and hashes a stream, except for the SHA-256 sum at the end of the stream.
type hashingReader struct {
	from *bufio.Reader // NB: not embedded, or io.Copy would bypass Read
	hash hash.Hash
}

func (s *hashingReader) Read(p []byte) (int, error) {
	ahead, err := s.from.Peek(min(len(p), s.from.Size()-sha256.Size) + sha256.Size)
	n := len(ahead) - sha256.Size
	if n <= 0 {
		return 0, err // not nil, because Peek returned fewer bytes than requested
	}
	s.hash.Write(ahead[:n])
	copy(p, ahead[:n])
	_, err = s.from.Discard(n)
	return n, err
}
