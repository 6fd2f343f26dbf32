package store

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/hashicorp/raft"
)

// syncPiece is how many bytes of a snapshot are written between two syncs. Syncing them takes a
// disk a few milliseconds.
const syncPiece = 1 << 20

// snapshotFiles wraps Raft's file snapshot store, and corrects two weaknesses.
//
// Raft syncs a snapshot only when it is complete, so the disk receives a large state all at once,
// and log writes wait behind it. snapshotFiles syncs after every syncPiece bytes.
//
// Raft has a checksum for the state in a snapshot, but none for its metadata: the index, the term
// and the members. With a wrong index a node would skip entries. So each snapshot gets an
// additional file with a checksum of the metadata.
type snapshotFiles struct {
	raft.SnapshotStore
	dir string
}

// Files in the directory of one snapshot. Raft writes the first two.
const (
	stateFile        = "state.bin"
	metaFile         = "meta.json"
	metaChecksumFile = "meta.crc"
)

// metaChecksum returns the content of metaChecksumFile.
func metaChecksum(m *raft.SnapshotMeta) []byte {
	b := fmt.Appendf(nil, "%d %q %d %d %d", m.Version, m.ID, m.Index, m.Term, m.ConfigurationIndex)
	for _, s := range m.Configuration.Servers {
		b = fmt.Appendf(b, " %d %q %q", s.Suffrage, s.ID, s.Address)
	}
	return fmt.Appendf(nil, "%08x\n", crc32.Checksum(b, castagnoli))
}

// readMeta reads and verifies the metadata of a snapshot.
func (s snapshotFiles) readMeta(id string) (*raft.SnapshotMeta, error) {
	var meta raft.SnapshotMeta
	text, metaErr := os.ReadFile(filepath.Join(s.dir, id, metaFile))
	sum, sumErr := os.ReadFile(filepath.Join(s.dir, id, metaChecksumFile))
	state, stateErr := os.Stat(filepath.Join(s.dir, id, stateFile))
	err := cmp.Or(metaErr, sumErr, stateErr, json.Unmarshal(text, &meta))
	if err == nil && (meta.ID != id || meta.Size != state.Size() || !bytes.Equal(sum, metaChecksum(&meta))) {
		err = errChecksum
	}
	if err != nil {
		return nil, fmt.Errorf("metadata of snapshot %s: %w", id, err)
	}
	return &meta, nil
}

// List implements raft.SnapshotStore. A snapshot with damaged metadata is listed with the term and
// the index from its name, and Open refuses it. Raft's own store would omit such a snapshot, and
// the node would not notice that it has lost entries.
func (s snapshotFiles) List() ([]*raft.SnapshotMeta, error) {
	entries, err := os.ReadDir(s.dir)
	if err != nil {
		return nil, err
	}
	var all []*raft.SnapshotMeta
	for _, e := range entries {
		if !e.IsDir() || strings.HasSuffix(e.Name(), ".tmp") {
			continue
		}
		meta, err := s.readMeta(e.Name())
		if err != nil {
			meta = &raft.SnapshotMeta{ID: e.Name()}
			if _, err := fmt.Sscanf(meta.ID, "%d-%d-", &meta.Term, &meta.Index); err != nil {
				continue // not a snapshot, such as lost+found
			}
		}
		all = append(all, meta)
	}
	slices.SortFunc(all, func(a, b *raft.SnapshotMeta) int {
		return cmp.Or(cmp.Compare(b.Term, a.Term), cmp.Compare(b.Index, a.Index), cmp.Compare(b.ID, a.ID))
	})
	return all, nil
}

// Open implements raft.SnapshotStore.
func (s snapshotFiles) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	if _, err := s.readMeta(id); err != nil {
		return nil, nil, err
	}
	return s.SnapshotStore.Open(id)
}

// Create implements raft.SnapshotStore.
func (s snapshotFiles) Create(
	v raft.SnapshotVersion, index, term uint64, c raft.Configuration, ci uint64, t raft.Transport,
) (raft.SnapshotSink, error) {
	sink, err := s.SnapshotStore.Create(v, index, term, c, ci, t)
	if err != nil {
		return nil, err
	}
	dir := filepath.Join(s.dir, sink.ID()+".tmp")
	meta := &raft.SnapshotMeta{Version: v, ID: sink.ID(), Index: index, Term: term, Configuration: c, ConfigurationIndex: ci}
	if err := WriteFile(filepath.Join(dir, metaChecksumFile), metaChecksum(meta)); err != nil {
		return nil, errors.Join(err, sink.Cancel())
	}
	f, err := os.OpenFile(filepath.Join(dir, stateFile), os.O_WRONLY, 0)
	if err != nil {
		return nil, errors.Join(err, sink.Cancel())
	}
	return &snapshotFile{SnapshotSink: sink, file: f}, nil
}

// A snapshotFile is a snapshot being written.
type snapshotFile struct {
	raft.SnapshotSink
	file interface { // a second handle of the file that the sink writes
		Sync() error
		Close() error
	}
	// unsynced is the number of bytes written since the last sync.
	unsynced int
}

func (s *snapshotFile) Write(b []byte) (int, error) {
	n, err := s.SnapshotSink.Write(b)
	s.unsynced += n
	if err == nil && s.unsynced >= syncPiece {
		s.unsynced = 0
		err = s.file.Sync()
	}
	return n, err
}

// Close implements raft.SnapshotSink.
func (s *snapshotFile) Close() error {
	_ = s.file.Close() // the sink's Close reports write errors; this may be a second Close
	return s.SnapshotSink.Close()
}

// Cancel implements raft.SnapshotSink.
func (s *snapshotFile) Cancel() error {
	_ = s.file.Close()
	return s.SnapshotSink.Cancel()
}

// removeUnfinished deletes snapshots that a crash interrupted. Raft never deletes them, and each
// may be as large as a complete snapshot.
func removeUnfinished(dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	for _, e := range entries {
		if e.IsDir() && strings.HasSuffix(e.Name(), ".tmp") {
			if err := os.RemoveAll(filepath.Join(dir, e.Name())); err != nil {
				return err
			}
		}
	}
	return nil
}
