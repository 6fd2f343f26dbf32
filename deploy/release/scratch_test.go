package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// A scratchRoot is a root directory in which packages are installed without changing this machine.
// It has copies of this machine's dpkg, shell and user tools. systemd seems to be running there, but
// systemctl only records its arguments and succeeds.
type scratchRoot struct {
	t   *testing.T
	dir string
}

// requireLong skips the test without -long, and reports the first of the tools that is missing.
func requireLong(t *testing.T, tools ...string) {
	t.Helper()
	if !*long || runtime.GOOS != "linux" {
		t.Skip("only with -long, and on Linux")
	}
	for _, tool := range tools {
		if _, err := exec.LookPath(tool); err != nil {
			testenv.SkipMissing(t, tool, err)
		}
	}
}

// mustRun runs a command and returns its output. The test ends if the command fails.
func mustRun(t *testing.T, name string, args ...string) string {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), name, args...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s %q: %v\n%s", name, args, err, out)
	}
	return string(out)
}

var libraryPath = regexp.MustCompile(`(/\S+) \(0x`)

func newScratchRoot(t *testing.T) scratchRoot {
	t.Helper()
	tools := strings.Fields("sh dpkg dpkg-deb dpkg-split dpkg-query tar rm diff getent groupadd useradd install stat")
	requireLong(t, append(tools, "rpm", "chroot")...)
	if os.Getuid() != 0 {
		testenv.SkipMissing(t, "root", "only root can install packages")
	}
	r := scratchRoot{t, t.TempDir()}
	for _, tool := range tools {
		path, _ := exec.LookPath(tool) // requireLong has found it.
		r.write("/bin/"+tool, readText(t, path))
		for _, library := range libraryPath.FindAllStringSubmatch(mustRun(t, "ldd", path), -1) {
			r.write(library[1], readText(t, library[1]))
		}
	}
	for name, text := range map[string]string{
		"/etc/passwd": "root:x:0:0::/:/bin/sh\n", "/etc/group": "root:x:0:\n", "/dev/null": "", "/tmp/.keep": "", "/var/tmp/.keep": "",
		"/var/lib/dpkg/status": "", "/var/lib/dpkg/updates/.keep": "", "/run/systemd/system/.keep": "",
		"/bin/systemctl": "#!/bin/sh\necho \"$*\" >>/systemctl.log\n", "/systemctl.log": "",
	} {
		r.write(name, text)
	}
	return r
}

// write creates or replaces a file. A new file is executable.
func (r scratchRoot) write(name, text string) {
	r.t.Helper()
	if err := writeFiles(filepath.Dir(r.dir+name), []file{{filepath.Base(name), 0o755, []byte(text)}}); err != nil {
		r.t.Fatal(err)
	}
}

func (r scratchRoot) has(name string) bool {
	_, err := os.Stat(r.dir + name)
	return err == nil
}

// run runs a command inside the root, and returns its output.
func (r scratchRoot) run(args ...string) string {
	r.t.Helper()
	return mustRun(r.t, "chroot", append([]string{r.dir, "/bin/sh", "-c", `PATH=/bin:/usr/bin exec "$@"`, "sh"}, args...)...)
}

// A packageManager installs and removes packages in a scratchRoot, and returns its output. It ignores
// dependencies on the distribution's packages, which the root does not have.
type packageManager struct {
	format string
	// install also upgrades.
	install func(r scratchRoot, paths ...string) string
	// remove removes as much as the package manager can.
	remove func(r scratchRoot, names ...string) string
}

var packageManagers = []packageManager{{
	format: "deb",
	install: func(r scratchRoot, paths ...string) string {
		args := []string{"dpkg", "--force-bad-path", "--ignore-depends=passwd", "--refuse-downgrade", "--install"}
		for _, path := range paths {
			r.write("/tmp/"+filepath.Base(path), readText(r.t, path))
			args = append(args, "/tmp/"+filepath.Base(path))
		}
		return r.run(args...)
	},
	remove: func(r scratchRoot, names ...string) string {
		return r.run(append([]string{"dpkg", "--force-bad-path", "--purge"}, names...)...)
	},
}, {
	format: "rpm",
	install: func(r scratchRoot, paths ...string) string {
		return mustRun(r.t, "rpm", append([]string{"--root", r.dir, "--nodeps", "--upgrade"}, paths...)...)
	},
	remove: func(r scratchRoot, names ...string) string {
		return mustRun(r.t, "rpm", append([]string{"--root", r.dir, "--erase"}, names...)...)
	},
}}
