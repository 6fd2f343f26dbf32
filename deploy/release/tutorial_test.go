package main

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// tutorialBlock matches a block of commands that the tutorial leaves to this test, and the block after
// it, which shows their output. In the output, "..." stands for any text.
var tutorialBlock = regexp.MustCompile("(?s)<!-- test: not run: TestRelease runs it[^>]*-->\n```sh\n(.*?)```\n\n```text\n(.*?)```")

// readTutorial returns the matches of tutorialBlock in the fault suite's tutorial, and in the guide that
// ends with a fault run. Their commands must name no address beyond this machine.
func readTutorial(t *testing.T) (all [][]string) {
	for _, path := range []string{"docs/fault-suite.md", "docs/operators/three-sites.md"} {
		page := readText(t, "../../"+path)
		blocks := tutorialBlock.FindAllStringSubmatch(page, -1)
		if want := strings.Count(page, "TestRelease runs it"); len(blocks) != want || want == 0 {
			t.Fatalf("%s: found %d of %d blocks with their output", path, len(blocks), want)
		}
		for _, block := range blocks {
			testenv.RequireLocal(t, path, block[1])
		}
		all = append(all, blocks...)
	}
	return all
}

// TestRelease needs -long. This test checks the addresses in the tutorial without a release.
func TestTutorialIsLocal(t *testing.T) { readTutorial(t) }

// followTutorial runs the commands of the fault suite's tutorial as its reader would: as an ordinary
// user, in a new directory, and with only the unpacked archive on the PATH.
func followTutorial(t *testing.T, archive string) {
	// Other users cannot enter the directory of t.TempDir.
	dir, err := os.MkdirTemp("", "tkjepsen-tutorial-")
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if !t.Failed() { // The reports of a failed run are kept.
			os.RemoveAll(dir)
		}
	}()
	programs, home := dir+"/release", dir+"/home"
	mustRun(t, "install", "-d", "-m", "755", dir, programs, home)
	mustRun(t, "tar", "-xf", archive, "--strip-components=1", "-C", programs)
	mustRun(t, "install", "-m", "644", "../../examples/sites/global.yaml", home) // The guide's reader has saved it.
	var user *syscall.Credential
	if os.Getuid() == 0 {
		user = &syscall.Credential{Uid: nonRoot, Gid: nonRoot}
		if err := os.Chown(home, nonRoot, nonRoot); err != nil {
			t.Fatal(err)
		}
	}
	for _, block := range readTutorial(t) {
		cmd := exec.CommandContext(t.Context(), "/bin/sh", "-c", block[1])
		cmd.Dir, cmd.Env = home, []string{"PATH=" + programs}
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: user}
		out, err := cmd.CombinedOutput()
		t.Logf("%s%s", block[1], out)
		want := strings.Join(strings.Fields(block[2]), " ")
		pattern := strings.NewReplacer(` \.\.\. `, ".*", ` \.\.\.`, ".*", `\.\.\. `, ".*", `\.\.\.`, ".*").Replace(regexp.QuoteMeta(want))
		if err != nil || !regexp.MustCompile("^"+pattern+"$").MatchString(strings.Join(strings.Fields(string(out)), " ")) {
			t.Errorf("%sended with %v, want status 0 and the output\n%s", block[1], err, block[2])
		}
	}
}
