package store

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"go.etcd.io/bbolt"

	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
)

// entriesOfEachType returns a log that ends at an odd index, so that one flipped bit can make the
// last key equal to the key before it.
func entriesOfEachType() []*raft.Log {
	at := time.Unix(1_800_000_000, 5).UTC()
	return []*raft.Log{
		{Index: 1, Term: 1, Type: raft.LogConfiguration, Data: []byte("servers")},
		{Index: 2, Term: 2, Type: raft.LogNoop, AppendedAt: at},
		{Index: 3, Term: 2, Type: raft.LogBarrier, AppendedAt: at},
		{Index: 4, Term: 2, Type: raft.LogCommand, Data: []byte("a"), AppendedAt: at},
		{Index: 5, Term: 3, Type: raft.LogCommand, Data: []byte("b"), Extensions: []byte("x"), AppendedAt: at},
	}
}

// storedContent returns what a node that starts in dir would see of its log and its vote.
func storedContent(dir string) (content string, err error) {
	s, err := Open(DefaultConfig(dir, time.Second))
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, s.Close()) }()
	if err := s.VerifyLog(); err != nil {
		return "", err
	}
	first, last, _, err := logBounds(s.Log, s.Snapshots)
	if err != nil {
		return "", err
	}
	term, _ := s.Stable.GetUint64([]byte("CurrentTerm")) // a missing value shows as a difference
	vote, _ := s.Stable.Get([]byte("LastVoteCand"))
	content = fmt.Sprintf("term %d, vote %s", term, vote)
	for i := first; i > 0 && i <= last; i++ {
		l, err := readEntry(s.Log, i)
		if err != nil {
			return "", err
		}
		content += fmt.Sprintf("; %d %d %v %q %q %v", l.Index, l.Term, l.Type, l.Data, l.Extensions, l.AppendedAt.UTC())
	}
	return content, nil
}

// storedRecords returns the names of the buckets in a bbolt file, the record of the vote and the
// records of some entries. A record is a key and its value, as they lie in the file.
func storedRecords(t *testing.T, path string, indexes ...uint64) (records [][]byte) {
	t.Helper()
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true})
	if err != nil {
		t.Fatal(err)
	}
	err = db.View(func(tx *bbolt.Tx) error {
		for _, i := range indexes {
			key := binary.BigEndian.AppendUint64(nil, i)
			records = append(records, slices.Concat(key, tx.Bucket([]byte(boltLogBucket)).Get(key)))
		}
		vote := slices.Concat(stableKey, tx.Bucket([]byte(boltValuesBucket)).Get(stableKey))
		records = append(records, vote, []byte(boltLogBucket), []byte(boltValuesBucket))
		return nil
	})
	if err := errors.Join(err, db.Close()); err != nil {
		t.Fatal(err)
	}
	return records
}

// A flipped bit in any byte of a stored record, including its key or its frame, is either reported
// when the node starts or changes nothing that the node reads.
func TestFlippedBitInTheLogFile(t *testing.T) { forEachBackend(t, testFlippedBitInTheLogFile) }

func testFlippedBitInTheLogFile(t *testing.T, backend Backend) {
	dir := t.TempDir()
	s := openConfigured(t, testConfig(dir, backend))
	entries := entriesOfEachType()
	must(t, s.Stable.SetUint64([]byte("CurrentTerm"), 3), s.Stable.Set([]byte("LastVoteCand"), []byte("b")),
		s.Log.StoreLogs(entries[:3]), s.Log.StoreLogs(entries[3:]), s.Close())
	want, err := storedContent(dir)
	must(t, err)
	path := filepath.Join(dir, BoltFileName)
	if backend == WAL {
		path = newestSegment(t, dir)
	}
	file := readFile(t, path)
	var records [][]byte
	if backend == WAL {
		file = file[:len(bytes.TrimRight(file, "\x00"))+16]
		records = [][]byte{file}
	} else {
		records = storedRecords(t, path, 1, 5)
	}
	for _, record := range records {
		for i := range record {
			damaged := bytes.Clone(record)
			damaged[i] ^= 1 << ((i + 1) % 8) // the lowest bit in the last byte of an entry's key
			must(t, os.WriteFile(path, bytes.ReplaceAll(file, record, damaged), 0o600))
			if got, err := storedContent(dir); !errors.Is(err, ErrDamaged) && got != want {
				t.Fatalf("byte %d of %q is damaged: got %s, %v; want ErrDamaged or %s", i, record, got, err, want)
			}
		}
	}
}

// The checksum works over any store, covers every field, and is not visible to raft.
func TestChecksummedLog(t *testing.T) {
	for name, damage := range map[string]func(*raft.Log){
		"nothing":    func(*raft.Log) {},
		"term":       func(l *raft.Log) { l.Term ^= 1 },
		"type":       func(l *raft.Log) { l.Type ^= 1 },
		"index":      func(l *raft.Log) { l.Index ^= 8 },
		"time":       func(l *raft.Log) { l.AppendedAt = l.AppendedAt.Add(1) },
		"data":       func(l *raft.Log) { l.Data = append(l.Data[:len(l.Data):len(l.Data)], 0) },
		"extensions": func(l *raft.Log) { l.Extensions[0] ^= 1 },
		"checksum":   func(l *raft.Log) { l.Extensions = nil },
	} {
		for _, written := range entriesOfEachType() {
			below, want := &editedLog{LogStore: raft.NewInmemStore(), edit: damage}, *written
			store := ChecksummedLog(below)
			if err := store.StoreLog(written); err != nil || !reflect.DeepEqual(*written, want) {
				t.Fatalf("StoreLog = %v and left %+v, want %+v", err, written, want)
			}
			var got raft.Log
			err := store.GetLog(want.Index, &got)
			if name == "nothing" && (err != nil || !reflect.DeepEqual(got, want)) {
				t.Errorf("GetLog = %+v, %v; want %+v", got, err, want)
			}
			if name != "nothing" && !errors.Is(err, ErrDamaged) {
				t.Errorf("%v with a damaged %s: GetLog = %v, want ErrDamaged", want.Type, name, err)
			}
		}
	}
}

// An editedLog changes each entry that is read from it.
type editedLog struct {
	raft.LogStore
	edit func(*raft.Log)
}

func (s *editedLog) GetLog(index uint64, out *raft.Log) error {
	err := s.LogStore.GetLog(index, out)
	s.edit(out)
	return err
}

// writeEmptySnapshot adds a snapshot of term 2 with one member.
func writeEmptySnapshot(t *testing.T, s *Store, index uint64) {
	t.Helper()
	_, trans := raft.NewInmemTransport("")
	members := raft.Configuration{Servers: []raft.Server{{ID: "a/1", Address: "127.0.0.1:1"}}}
	sink, err := s.Snapshots.Create(1, index, 2, members, 1, trans)
	if err != nil {
		t.Fatal(err)
	}
	if err := sink.Close(); err != nil {
		t.Fatal(err)
	}
}

// openUnchecked opens the log in dir below its checksums.
func openUnchecked(t *testing.T, dir string) LogFile {
	t.Helper()
	disk, err := OpenFiles(DefaultConfig(dir, time.Second))
	must(t, err)
	return disk.Log
}

// A damaged entry that the snapshot covers does not keep a node from starting.
func TestDamagedEntryBeforeTheSnapshot(t *testing.T) {
	dir := t.TempDir()
	s := openTestStores(t, dir)
	if err := s.Log.StoreLogs(entriesOfEachType()); err != nil {
		t.Fatal(err)
	}
	writeEmptySnapshot(t, s, 3)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	rafttest.DamageEntry(t, openUnchecked(t, dir), 3)
	s = openTestStores(t, dir)
	first, last, _, err := logBounds(s.Log, s.Snapshots)
	if err := errors.Join(err, s.VerifyComplete(), s.VerifyLog()); err != nil || first != 4 || last != 5 {
		t.Errorf("the log has entries %d to %d, %v; want 4 to 5", first, last, err)
	}
}

// A damaged snapshot is no reason to delete the entries that it claims to cover.
func TestDamagedSnapshotCoversNothing(t *testing.T) {
	dir := t.TempDir()
	s := openTestStores(t, dir)
	if err := s.Log.StoreLogs(entriesOfEachType()); err != nil {
		t.Fatal(err)
	}
	writeEmptySnapshot(t, s, 3)
	list, err := s.Snapshots.List()
	if err := errors.Join(err, s.Close()); err != nil {
		t.Fatal(err)
	}
	rafttest.DamageEntry(t, openUnchecked(t, dir), 3)
	if err := os.WriteFile(filepath.Join(dir, "snapshots", list[0].ID, "state.bin"), []byte("damaged"), 0o600); err != nil {
		t.Fatal(err)
	}
	c := DefaultConfig(dir, 250*time.Millisecond)
	c.Fatal = func(error) {}
	if s, err := Open(c); err == nil {
		t.Errorf("the stores were opened; closing them: %v", s.Close())
	}
	file := openUnchecked(t, dir)
	defer file.Close()
	if first, err := file.FirstIndex(); err != nil || first != 1 {
		t.Errorf("the log begins at entry %d, %v; want 1", first, err)
	}
}

// A snapshot with a flipped bit in its metadata keeps its place in the list, and is either refused
// or read as it was written.
func TestFlippedBitInSnapshotMetadata(t *testing.T) {
	dir := t.TempDir()
	s := openTestStores(t, dir)
	writeEmptySnapshot(t, s, 40)
	list, err := s.Snapshots.List()
	if err != nil {
		t.Fatal(err)
	}
	want := *list[0]
	path := filepath.Join(dir, "snapshots", want.ID, metaFile)
	whole, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for bit := range 8 * len(whole) {
		damaged := bytes.Clone(whole)
		damaged[bit/8] ^= 1 << (bit % 8)
		if err := os.WriteFile(path, damaged, 0o600); err != nil {
			t.Fatal(err)
		}
		list, err := s.Snapshots.List()
		if err != nil || len(list) != 1 || list[0].Index != 40 || list[0].Term != 2 {
			t.Fatalf("%s: List = %+v, %v; want the snapshot at entry 40 of term 2", damaged, list, err)
		}
		got, state, err := s.Snapshots.Open(list[0].ID)
		if err != nil {
			continue
		}
		got.Peers = want.Peers // raft ignores this field in snapshots of version 1
		if err := state.Close(); err != nil || !reflect.DeepEqual(*got, want) {
			t.Fatalf("%s: Open = %+v, %v; want %+v", damaged, got, err, want)
		}
	}
}
