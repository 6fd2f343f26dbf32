//go:build nextformat

package fsm

import (
	"bytes"
	"strings"
	"testing"
)

// TestNextFormat checks that a new format takes effect for commands, rules and snapshots at the
// entry that raises the cluster version, and that entries of the older format keep their meaning
// afterwards.
func TestNextFormat(t *testing.T) {
	j := atOldest(t)
	old, next := Batch{}, Batch{Format: nextFormat}
	apply := func(b *Batch) error {
		_, err := j.Apply(j.Index()+1, b.Finish(1, 1), false)
		return err
	}
	next.Add(UpgradeProbe{})
	if err := apply(&next); err == nil || !strings.Contains(err.Error(), "above the cluster version") {
		t.Fatalf("an entry above the cluster version: %v", err)
	}
	next.Reset()
	next.Add(RaiseClusterVersion{})
	next.Add(UpgradeProbe{})
	if err := apply(&next); err != nil || j.ClusterVersion() != nextFormat || j.upgradeProbes != 1 {
		t.Fatalf("after the raise: %v, cluster version %d, %d probes", err, j.ClusterVersion(), j.upgradeProbes)
	}
	old.Add(Digest{})
	if err := apply(&old); err != nil {
		t.Errorf("an entry that was encoded before: %v", err)
	}
	old.buf[0] = byte(KindUpgradeProbe)
	if err := apply(&old); err == nil {
		t.Error("an older format has a newer command")
	}
	var snapshot bytes.Buffer
	if _, err := j.Freeze().WriteTo(&snapshot); err != nil {
		t.Fatal(err)
	}
	if m, err := Restore(&snapshot); err != nil || m.ClusterVersion() != nextFormat || m.upgradeProbes != 1 {
		t.Errorf("restored: %v", err)
	}
}

// TestMinFormat checks that a command needs the first format that can decode it.
func TestMinFormat(t *testing.T) {
	for want, c := range map[Format]Command{OldestFormat: NewCheck("p", 1, "k"), nextFormat: UpgradeProbe{}} {
		if got := MinFormat(c); got != want {
			t.Errorf("MinFormat(%T) = %d, want %d", c, got, want)
		}
	}
}

func atOldest(t *testing.T) *Machine {
	m := New()
	var b Batch
	b.Add(Bootstrap{ClusterID: "c", Settings: DefaultSettings()})
	if _, err := m.Apply(1, b.Finish(1, 1), false); err != nil {
		t.Fatal(err)
	}
	return m
}
