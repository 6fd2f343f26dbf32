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

// A binary is the tkcoord executable for one platform.
type binary struct {
	os, arch string
	// version has no leading "v".
	version string
	// time is the commit time. It is also the modification time of all archived files.
	time time.Time
	info *debug.BuildInfo
	data []byte
}

func (b *binary) platform() string { return b.os + "/" + b.arch }

// build compiles tkcoord for platform, which has the form OS/ARCH. To make the build reproducible,
// it overrides the settings that depend on the machine or the user: paths, cgo, flags and the
// workspace. It returns an error if the source is not in a repository, because the binary could
// then not be traced to a commit.
func build(root, platform string) (*binary, error) {
	goos, arch, ok := strings.Cut(platform, "/")
	if !ok {
		return nil, fmt.Errorf("got platform %q, want OS/ARCH", platform)
	}
	dir, err := os.MkdirTemp("", "tkcoord-release-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	path := filepath.Join(dir, "tkcoord")
	cmd := exec.Command("go", "build", "-trimpath", "-buildvcs=true", "-ldflags=-s -w", "-o", path, "./cmd/tkcoord")
	cmd.Dir, cmd.Stderr = root, os.Stderr
	cmd.Env = append(os.Environ(), "GOOS="+goos, "GOARCH="+arch, "CGO_ENABLED=0", "GOFLAGS=", "GOWORK=off",
		"GOEXPERIMENT=", "GOAMD64=v1", "GOARM64=v8.0")
	if err := cmd.Run(); err != nil {
		return nil, fmt.Errorf("build for %s: %w", platform, err)
	}
	data, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	info, err := buildinfo.Read(bytes.NewReader(data))
	if err != nil {
		return nil, err
	}
	b := newBinary(goos, arch, info, data)
	if b.time.IsZero() {
		return nil, errors.New("the binary has no commit information: build releases in a clone of the repository, " +
			"not in a git worktree or an unpacked archive")
	}
	return b, nil
}

func newBinary(goos, arch string, info *debug.BuildInfo, data []byte) *binary {
	b := &binary{os: goos, arch: arch, version: strings.Trim(info.Main.Version, "v()"), info: info, data: data}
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
		cmd.Env = append(os.Environ(), fmt.Sprintf("SOURCE_DATE_EPOCH=%d", b.time.Unix()))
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
