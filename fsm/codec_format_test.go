package fsm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"strings"
	"testing"
)

// reformat returns a copy of an entry with a different format and a valid checksum.
func reformat(entry []byte, f Format) []byte {
	e := bytes.Clone(entry[:len(entry)-4])
	e[0] = byte(f)
	return binary.LittleEndian.AppendUint32(e, crc32.Checksum(e, castagnoli))
}

// TestOtherFormats checks that an entry or a snapshot of an unsupported format is refused with an
// error that names the format and says what to do.
func TestOtherFormats(t *testing.T) {
	entry := new(Batch).Finish(1, 1)
	var snapshot bytes.Buffer
	if _, err := New().Freeze().WriteTo(&snapshot); err != nil {
		t.Fatal(err)
	}
	for _, tc := range []struct {
		format Format
		reason error
		says   string
	}{
		{1, ErrOldFormat, "tkcoord policy get"},
		{NewestFormat + 1, ErrNewFormat, "upgrade this node"},
		{255, ErrNewFormat, "log format 255"},
	} {
		_, err := New().Apply(1, reformat(entry, tc.format), false)
		if !errors.Is(err, tc.reason) || !errors.Is(err, ErrHalt) || !strings.Contains(err.Error(), tc.says) {
			t.Errorf("Apply of format %d: %v, want it to say %q", tc.format, err, tc.says)
		}
		b := bytes.Clone(snapshot.Bytes())
		binary.LittleEndian.PutUint16(b[4:], uint16(tc.format))
		if _, err := Restore(bytes.NewReader(b)); !errors.Is(err, tc.reason) || !errors.Is(err, ErrSnapshot) ||
			!strings.Contains(err.Error(), tc.says) {
			t.Errorf("Restore of format %d: %v, want it to say %q", tc.format, err, tc.says)
		}
	}
}

// TestClusterVersionFromBootstrap checks that a new cluster's version is the format of its Bootstrap entry,
// that raising it to the same format changes nothing, and that a restored replica has the same
// version.
func TestClusterVersionFromBootstrap(t *testing.T) {
	m := New()
	if m.ClusterVersion() != 0 {
		t.Fatalf("the cluster version is %d before there is a cluster", m.ClusterVersion())
	}
	b := Batch{Format: NewestFormat}
	b.Add(Bootstrap{ClusterID: "c", Settings: DefaultSettings()})
	b.Add(RaiseClusterVersion{})
	if _, err := m.Apply(1, b.Finish(1, 1), false); err != nil {
		t.Fatal(err)
	}
	var snapshot bytes.Buffer
	if _, err := m.Freeze().WriteTo(&snapshot); err != nil {
		t.Fatal(err)
	}
	restored, err := Restore(&snapshot)
	if err != nil {
		t.Fatal(err)
	}
	if m.ClusterVersion() != NewestFormat || restored.ClusterVersion() != NewestFormat {
		t.Errorf("cluster versions %d and %d, want %d", m.ClusterVersion(), restored.ClusterVersion(), NewestFormat)
	}
}
