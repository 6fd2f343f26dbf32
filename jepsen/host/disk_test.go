package host

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

func needPower(t *testing.T) {
	t.Helper()
	if why := MissingCapability(t.Context(), CanCutPower); why != "" {
		testenv.SkipMissing(t, string(CanCutPower), why)
	}
}

// mounted returns the file systems below a directory.
func mounted(t *testing.T, dir string) (all []string) {
	t.Helper()
	mounts, err := os.ReadFile("/proc/self/mounts")
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(mounts)) {
		if strings.Contains(line, dir+"/") {
			all = append(all, line)
		}
	}
	return all
}

func TestPowerCut(t *testing.T) {
	needPower(t)
	cfg := fakeNodes(t, Loopback)
	cfg.Nodes, cfg.Disks = 1, true
	c := startCluster(t, cfg)
	n := c.Nodes()[0]
	for name, sync := range map[string]bool{"synced": true, "late": false} {
		f, err := os.Create(filepath.Join(n.DataDir, name))
		if err != nil {
			t.Fatal(err)
		}
		_, err = f.WriteString(name)
		if sync {
			err = errors.Join(err, f.Sync())
		}
		if err := errors.Join(err, f.Close()); err != nil {
			t.Fatal(err)
		}
	}
	if err := n.CutPower(); err != nil {
		t.Fatal(err)
	}
	if n.Running() || len(c.UnexpectedExits()) > 0 {
		t.Errorf("after the cut the node runs: %t, died by itself: %v", n.Running(), c.UnexpectedExits())
	}
	if err := n.CutPower(); err != nil {
		t.Errorf("a cut while it is down: %v", err)
	}
	if err := c.Close(); err != nil {
		t.Fatal(err)
	}
	left := filepath.Join(cfg.Dir, "n1", "data")
	if got, err := os.ReadFile(filepath.Join(left, "synced")); string(got) != "synced" {
		t.Errorf("what was synced is %q, %v", got, err)
	}
	if got, _ := os.ReadFile(filepath.Join(left, "late")); len(got) > 0 {
		t.Errorf("%q is there and was not synced", got)
	}
	if all := mounted(t, cfg.Dir); len(all) > 0 {
		t.Errorf("still mounted: %v", all)
	}
}

// A harness that is killed leaves its disks mounted.
func TestReapUnmountsDisks(t *testing.T) {
	needPower(t)
	dir, id := t.TempDir(), deadRun(t)
	d, err := OpenDisk(id, "n1", dir)
	if err != nil {
		t.Fatal(err)
	}
	own, err := OpenDisk(NewRunID(), "n1", t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	removed, err := Reap()
	if err != nil || !slices.Contains(removed, "disk "+filepath.Base(d.image)) {
		t.Errorf("Reap = %q, %v, want %s among them", removed, err, d.image)
	}
	if all := mounted(t, dir); len(all) > 0 {
		t.Errorf("still mounted: %v", all)
	}
	if len(mounted(t, filepath.Dir(own.dir))) != 1 {
		t.Error("Reap took the disk of a run that is under way")
	}
	if err := errors.Join(own.Close(), own.Close()); err != nil {
		t.Error(err)
	}
}
