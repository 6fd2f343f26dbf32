package main

import (
	"archive/zip"
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
)

// sampleProgram stands in for tkcoord. It prints its platform and runs its first argument.
const sampleProgram = "#!/bin/sh\necho %s\neval \"$1\"\n"

// packSamples writes the packages tkcoord-bin of all platforms into a new directory, with the version of the file client.
func packSamples(t *testing.T, p clientPackage, client string) string {
	t.Helper()
	var programs []*binary
	for platform := range strings.SplitSeq(platforms, ",") {
		goos, arch, _ := strings.Cut(platform, "/")
		b := sample("tkcoord", goos, arch)
		b.data = fmt.Appendf(nil, sampleProgram, platform)
		programs = append(programs, b)
	}
	files, err := p.packProgram("../..", client, programs)
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	if err := writeFiles(dir, files); err != nil {
		t.Fatal(err)
	}
	return dir
}

func TestWheelFormat(t *testing.T) {
	dir := packSamples(t, clientPackages[0], "tkcoord-1.2.3rc1-py3-none-any.whl")
	data := []byte(readText(t, dir+"/tkcoord_bin-1.2.3rc1-py3-none-win_amd64.whl"))
	z, err := zip.NewReader(bytes.NewReader(data), int64(len(data)))
	if err != nil {
		t.Fatal(err)
	}
	const recordName = "tkcoord_bin-1.2.3rc1.dist-info/RECORD"
	want := ""
	for _, f := range z.File {
		const dataDescriptorFlag = 0x8
		if f.Flags&dataDescriptorFlag != 0 {
			t.Errorf("%s has a data descriptor, which PyPI refuses", f.Name)
		}
		text, err := fs.ReadFile(z, f.Name)
		if err != nil {
			t.Fatal(err)
		}
		if sum := sha256.Sum256(text); f.Name != recordName {
			want += fmt.Sprintf("%s,sha256=%s,%d\n", f.Name, base64.RawURLEncoding.EncodeToString(sum[:]), len(text))
		}
	}
	if got, err := fs.ReadFile(z, recordName); err != nil || string(got) != want+recordName+",,\n" {
		t.Errorf("RECORD is %q, %v; want it to list\n%s", got, err, want)
	}
}

// pip finds the right program for each system.
func TestWheelPlatforms(t *testing.T) {
	requireLong(t, "python3")
	dist := packSamples(t, clientPackages[0], "tkcoord-1.2.3-py3-none-any.whl")
	for tag, want := range map[string]string{
		"manylinux2014_x86_64": "linux/amd64", "manylinux_2_17_aarch64": "linux/arm64",
		"musllinux_1_1_x86_64": "linux/amd64", "musllinux_1_1_aarch64": "linux/arm64",
		"macosx_14_0_x86_64": "darwin/amd64", "macosx_14_0_arm64": "darwin/arm64",
		"win_amd64": "windows/amd64", "win_arm64": "windows/arm64",
	} {
		dir, name := t.TempDir(), "tkcoord"
		if strings.HasPrefix(tag, "win") {
			name += ".exe"
		}
		mustRun(t, "python3", "-m", "pip", "install", "--no-index", "--find-links", dist, "--only-binary=:all:",
			"--platform", tag, "--target", dir, "tkcoord-bin==1.2.3")
		if got := mustRun(t, filepath.Join(dir, "bin", name)); got != want+"\n" {
			t.Errorf("%s gets the program for %s", tag, got)
		}
	}
}

// An npmRegistry stores the documents that npm publish sends, and serves them to npm view and npm install.
// Each package has one version.
type npmRegistry struct {
	mu        sync.Mutex // guards the fields below
	files     map[string][]byte
	published []string
	// refused is the name of a package whose publication fails.
	refused string
}

func (r *npmRegistry) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	r.mu.Lock()
	defer r.mu.Unlock()
	name := strings.TrimPrefix(req.URL.Path, "/")
	data, exists := r.files[name]
	var document struct {
		Name        string                           `json:"name"`
		Tags        map[string]string                `json:"dist-tags"`
		Versions    json.RawMessage                  `json:"versions"`
		Attachments map[string]struct{ Data []byte } `json:"_attachments,omitempty"`
	}
	switch {
	case req.Method == http.MethodGet && exists:
		_, _ = w.Write(data) // npm reports a broken response.
	case req.Method == http.MethodGet:
		http.NotFound(w, req)
	case exists || name == r.refused || json.NewDecoder(req.Body).Decode(&document) != nil:
		http.Error(w, "refused", http.StatusForbidden)
	default:
		for tarball, attachment := range document.Attachments {
			r.files[name+"/-/"+tarball] = attachment.Data
		}
		document.Attachments = nil
		r.files[name], r.published = marshal(document), append(r.published, name)
	}
}

// refuse makes the publication of a package fail, and returns the packages that are published so far.
func (r *npmRegistry) refuse(name string) []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.refused = name
	return slices.Clone(r.published)
}

// startNPMRegistry starts a registry on loopback, and makes npm use no other one.
func startNPMRegistry(t *testing.T) *npmRegistry {
	registry := &npmRegistry{files: map[string][]byte{}}
	server := httptest.NewServer(registry)
	t.Cleanup(server.Close)
	home := t.TempDir()
	login := strings.TrimPrefix(server.URL, "http:") + "/:_authToken=test\n"
	if err := writeFiles(home, []file{{"npmrc", 0o600, []byte(login)}}); err != nil {
		t.Fatal(err)
	}
	for _, assignment := range os.Environ() {
		if name, _, _ := strings.Cut(assignment, "="); strings.HasPrefix(strings.ToLower(name), "npm_config_") {
			t.Setenv(name, "") // npm ignores an empty variable.
		}
	}
	for name, value := range map[string]string{
		"registry": server.URL, "userconfig": home + "/npmrc", "globalconfig": home + "/none", "cache": home + "/cache",
		"noproxy": "127.0.0.1", "audit": "false", "update_notifier": "false", "ignore_scripts": "true",
	} {
		t.Setenv("npm_config_"+name, value)
	}
	return registry
}

// installWithNPM runs npm install in a new project, and returns the directory node_modules.
func installWithNPM(t *testing.T, args ...string) string {
	t.Helper()
	dir := t.TempDir()
	mustRun(t, "npm", append([]string{"install", "--prefix", dir}, args...)...)
	return dir + "/node_modules"
}

func TestNPMPackages(t *testing.T) {
	requireLong(t, "node", "npm", "bash")
	registry := startNPMRegistry(t)
	dist := packSamples(t, clientPackages[1], "tkcoord-1.2.3.tgz")
	tarballs, _ := filepath.Glob(dist + "/*") // The pattern is valid.
	fromFiles := installWithNPM(t, append(tarballs, "--save-optional", "--offline")...)
	mustRun(t, "npm", "ci", "--offline", "--prefix", path.Dir(fromFiles))
	onlyFile(t, fromFiles+"/@tkcoord/*")
	t.Run("launcher", func(t *testing.T) { testLauncher(t, fromFiles+"/.bin/tkcoord") })

	testPublishing(t, registry, dist)
	for flags, want := range map[string]string{
		"--os=linux --cpu=arm64": "linux/arm64", "--os=darwin --cpu=x64": "darwin/amd64", "--os=win32 --cpu=x64": "windows/amd64",
	} {
		modules := installWithNPM(t, append(strings.Fields(flags), "tkcoord-bin")...)
		if got := mustRun(t, onlyFile(t, modules+"/@tkcoord/*/tkcoord*")); got != want+"\n" {
			t.Errorf("npm install %s gets the program for %s", flags, got)
		}
	}
	out, err := exec.Command(installWithNPM(t, "tkcoord-bin", "--omit=optional") + "/.bin/tkcoord").CombinedOutput()
	if err == nil || !strings.Contains(string(out), "--include=optional") {
		t.Errorf("without its optional package, the launcher ends with %v and says %q", err, out)
	}
}

// testPublishing interrupts publish-npm.sh at the last platform, and runs it again.
func testPublishing(t *testing.T, registry *npmRegistry, dist string) {
	writeClient := func(description string) {
		f, err := packNPMPackage("tkcoord", "1.2.3", object{"description": description}, nil, sample("", "", "").time)
		if err != nil {
			t.Fatal(err)
		}
		if err := writeFiles(dist, []file{f}); err != nil {
			t.Fatal(err)
		}
	}
	writeClient("first")
	registry.refuse("@tkcoord/bin-win32-x64")
	out, err := exec.Command("./publish-npm.sh", dist).CombinedOutput()
	if published := registry.refuse(""); err == nil || len(published) != 5 || slices.Contains(published, "tkcoord-bin") {
		t.Fatalf("got %v after publishing %q, want a failure after five platforms:\n%s", err, published, out)
	}
	mustRun(t, "./publish-npm.sh", dist)
	if got, want := registry.refuse("")[5:], []string{"@tkcoord/bin-win32-x64", "tkcoord-bin", "tkcoord"}; !slices.Equal(got, want) {
		t.Errorf("the second run has published %q, want %q", got, want)
	}
	writeClient("second")
	if out, err := exec.Command("./publish-npm.sh", dist).CombinedOutput(); err == nil || !bytes.Contains(out, []byte("other content")) {
		t.Errorf("got %v, want a failure for a changed package:\n%s", err, out)
	}
}

// testLauncher checks that the launcher passes on input and signals, and ends as the program does.
func testLauncher(t *testing.T, launcher string) {
	for _, c := range []struct {
		script string
		signal syscall.Signal
		want   string
	}{
		{`read code; exit $code`, 0, "exit status 3"},
		{`kill -TERM $$`, 0, "signal: terminated"},
		{`trap 'exit 11' HUP`, syscall.SIGHUP, "exit status 11"},
		{`trap 'exit 12' INT`, syscall.SIGINT, "exit status 12"},
		{`trap 'exit 13' TERM`, syscall.SIGTERM, "exit status 13"},
	} {
		// The loop is bounded, so a signal that is not passed on fails the test and leaves no process behind.
		cmd := exec.Command(launcher, c.script+"; echo waiting; for i in $(seq 600); do sleep 0.05; done")
		cmd.Stdin = strings.NewReader("3\n")
		stdout, err := cmd.StdoutPipe()
		if err != nil {
			t.Fatal(err)
		}
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		for lines := bufio.NewScanner(stdout); lines.Scan(); {
			if lines.Text() == "waiting" {
				_ = cmd.Process.Signal(c.signal) // Wait reports the result.
			}
		}
		if got := fmt.Sprint(cmd.Wait()); got != c.want {
			t.Errorf("%s: got %s, want %s", c.script, got, c.want)
		}
	}
}
