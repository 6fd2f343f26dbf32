package main

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
)

// long enables the tests that compile programs or need package managers. .ci/nightly sets it.
var long = flag.Bool("long", false, "also make a release for this machine, and check packages and images with the real tools")

// Two clones of the last commit, in different directories and with different user settings, produce
// identical releases, the packages can be installed, and the fault suite runs from the archive.
func TestRelease(t *testing.T) {
	requireLong(t, "python3", "npm")
	platform := []string{"linux/" + runtime.GOARCH}
	sums, out := "", ""
	for _, zone := range []string{"UTC", "Asia/Tokyo"} {
		t.Setenv("TZ", zone)
		t.Setenv("GOFLAGS", "-tags="+strings.ToLower(filepath.Base(zone)))
		dir := filepath.Join(t.TempDir(), filepath.Base(zone))
		if text, err := exec.Command("git", "clone", "-q", "../..", dir).CombinedOutput(); err != nil {
			t.Fatalf("git clone: %v\n%s", err, text)
		}
		commitAtEndOfYear(t, dir)
		out = dir + "/dist"
		if err := release(dir, out, platform, true); err != nil {
			t.Fatal(err)
		}
		text, err := os.ReadFile(out + "/SHA256SUMS")
		if err != nil {
			t.Fatal(err)
		}
		if sums != "" && sums != string(text) {
			t.Errorf("the first release has\n%sthe second\n%s", sums, text)
		}
		sums = string(text)
	}
	check := exec.Command("sha256sum", "--check", "--strict", "SHA256SUMS")
	check.Dir = out
	if text, err := check.CombinedOutput(); err != nil {
		t.Errorf("sha256sum: %v\n%s", err, text)
	}
	for _, pattern := range []string{"tkcoord-*.whl", "tkcoord_bin-*.whl", "tkcoord-[0-9]*.tgz", "tkcoord-bin-linux-*.tgz"} {
		onlyFile(t, out+"/"+pattern)
	}
	t.Run("packages", func(t *testing.T) { runInstalled(t, out) })
	t.Run("tutorial", func(t *testing.T) { followTutorial(t, onlyFile(t, out+"/*.tar.gz")) })
}

// commitAtEndOfYear adds an empty commit to a clone, at a time when the day, the month and the year depend on the time zone.
func commitAtEndOfYear(t *testing.T, dir string) {
	t.Helper()
	const date = "2026-12-31T15:00:00Z"
	cmd := exec.Command("git", "-c", "user.name=test", "-c", "user.email=test@example.com",
		"commit", "--allow-empty", "--no-gpg-sign", "--message=test", "--date="+date)
	cmd.Dir, cmd.Env = dir, append(os.Environ(), "GIT_COMMITTER_DATE="+date)
	if text, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("git commit: %v\n%s", err, text)
	}
}

// onlyFile returns the path of the only file that matches pattern.
func onlyFile(t *testing.T, pattern string) string {
	t.Helper()
	paths, err := filepath.Glob(pattern)
	if err != nil || len(paths) != 1 {
		t.Fatalf("%s matches %v, %v; want one file", pattern, paths, err)
	}
	return paths[0]
}

func readText(t *testing.T, path string) string {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

// runInstalled installs the real packages, and runs their programs.
func runInstalled(t *testing.T, dist string) {
	for _, m := range packageManagers {
		root := newScratchRoot(t)
		m.install(root, onlyFile(t, dist+"/tkcoord-*."+m.format), onlyFile(t, dist+"/tkjepsen-*."+m.format))
		node, suite := strings.Fields(root.run("tkcoord", "version")), strings.Fields(root.run("tkjepsen", "--version"))
		if node[1] != suite[2] {
			t.Errorf("%s: got %q and %q, want the same version", m.format, node, suite)
		}
		onlyFile(t, root.dir+"/usr/share/man/man1/tkcoord-serve.1.gz")
	}
}
