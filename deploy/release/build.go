package main

import (
	"bytes"
	"debug/buildinfo"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"strings"
	"time"
)

// A binary is an executable for one platform.
type binary struct {
	// name is "tkcoord" or "tkjepsen".
	name     string
	os, arch string
	// version has no leading "v".
	version string
	// time is the commit time. It is also the modification time of all archived files.
	time time.Time
	info *debug.BuildInfo
	data []byte
}

func (b *binary) platform() string { return b.os + "/" + b.arch }

// fileName returns the name of b when it is installed.
func (b *binary) fileName() string {
	if b.os == "windows" {
		return b.name + ".exe"
	}
	return b.name
}

// releaseName returns the name of b's release files, without their extension.
func (b *binary) releaseName() string {
	return strings.Join([]string{b.name, b.version, b.os, b.arch}, "-")
}

// A target holds the programs of one platform.
type target struct {
	node *binary
	// suite is tkjepsen. It is nil on systems other than Linux, which the fault suite does not support.
	suite *binary
}

func (t target) programs() []*binary {
	if t.suite == nil {
		return []*binary{t.node}
	}
	return []*binary{t.node, t.suite}
}

// buildTarget compiles the programs for platform. It reuses native if that is for the same platform.
func buildTarget(root, platform string, native *binary) (t target, err error) {
	t.node = native
	if platform != native.platform() {
		t.node, err = buildNode(root, platform)
	}
	if err != nil || t.node.os != "linux" {
		return t, err
	}
	t.suite, err = build(filepath.Join(root, "jepsen"), "tkjepsen", platform, "-s -w -X main.release=v"+native.version)
	if err != nil {
		return t, err
	}
	t.suite.version = native.version // The repository's tags do not apply to a module in a subdirectory.
	return t, nil
}

func buildNode(root, platform string) (*binary, error) {
	return build(root, "tkcoord", platform, "-s -w")
}

// build compiles the command name of the module in the directory module for platform, which has the
// form OS/ARCH. To make the build reproducible, it overrides the settings that depend on the machine
// or the user: paths, cgo, flags and the workspace. It returns an error if the source is not in a
// repository, because the binary could then not be traced to a commit.
func build(module, name, platform, ldflags string) (*binary, error) {
	goos, arch, ok := strings.Cut(platform, "/")
	if !ok {
		return nil, fmt.Errorf("got platform %q, want OS/ARCH", platform)
	}
	dir, err := os.MkdirTemp("", "tkcoord-release-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	path := filepath.Join(dir, name)
	cmd := exec.Command("go", "build", "-trimpath", "-buildvcs=true", "-ldflags="+ldflags, "-o", path, "./cmd/"+name)
	cmd.Dir, cmd.Stderr = module, os.Stderr
	cmd.Env = append(os.Environ(), "GOOS="+goos, "GOARCH="+arch, "CGO_ENABLED=0", "GOFLAGS=", "GOWORK=off",
		"GOEXPERIMENT=", "GOAMD64=v1", "GOARM64=v8.0")
	if err := cmd.Run(); err != nil {
		return nil, fmt.Errorf("build %s for %s: %w", name, platform, err)
	}
	data, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	info, err := buildinfo.Read(bytes.NewReader(data))
	if err != nil {
		return nil, err
	}
	b := newBinary(name, goos, arch, info, data)
	if b.time.IsZero() {
		return nil, errors.New("the binary has no commit information: build releases in a clone of the repository, " +
			"not in a git worktree or an unpacked archive")
	}
	return b, nil
}

func newBinary(name, goos, arch string, info *debug.BuildInfo, data []byte) *binary {
	b := &binary{name: name, os: goos, arch: arch, version: strings.Trim(info.Main.Version, "v()"), info: info, data: data}
	for _, s := range info.Settings {
		if t, err := time.Parse(time.RFC3339, s.Value); s.Key == "vcs.time" && err == nil {
			b.time = t.UTC()
		}
	}
	return b
}

// extras returns the files that an archive contains in addition to the program. b must be able to
// run on this machine, because it generates its own man pages and shell completions.
func (b *binary) extras(root string) ([]file, error) {
	dir, err := os.MkdirTemp("", "tkcoord-release-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	program := filepath.Join(dir, "program")
	if err := os.WriteFile(program, b.data, 0o755); err != nil {
		return nil, err
	}
	run := func(args ...string) ([]byte, error) {
		cmd := exec.Command(program, args...)
		// cobra dates the man pages in the local time zone.
		cmd.Env = append(os.Environ(), "TZ=UTC", fmt.Sprintf("SOURCE_DATE_EPOCH=%d", b.time.Unix()))
		cmd.Stderr = os.Stderr
		return cmd.Output()
	}
	var all []file
	for _, c := range []struct{ shell, name string }{
		{"bash", "tkcoord.bash"}, {"zsh", "_tkcoord"}, {"fish", "tkcoord.fish"}, {"powershell", "tkcoord.ps1"},
	} {
		text, err := run("completion", c.shell)
		if err != nil {
			return nil, fmt.Errorf("completion for %s: %w", c.shell, err)
		}
		all = append(all, file{"completion/" + c.name, 0o644, text})
	}
	man := filepath.Join(dir, "man")
	if err := os.Mkdir(man, 0o755); err != nil {
		return nil, err
	}
	if _, err := run("man", man); err != nil {
		return nil, fmt.Errorf("man pages: %w", err)
	}
	for _, from := range []struct{ pattern, to string }{
		{filepath.Join(man, "*"), "man/"},
		{filepath.Join(root, "deploy", "systemd", "*"), "systemd/"},
		{filepath.Join(root, "deploy", "chart", "tkcoord", "watch", "*"), "watch/"},
		{filepath.Join(root, "LICENSE"), ""},
	} {
		files, err := readFiles(from.pattern, from.to)
		if err != nil {
			return nil, err
		}
		all = append(all, files...)
	}
	return all, nil
}
