// Command release builds the release files of the commit that is checked out. It needs no container
// engine:
//
//	go run ./deploy/release
//
// The output is reproducible: the same commit and Go version produce the same bytes on any machine.
// The client packages also need the same versions of Python, Node.js and npm, and the same umask.
package main

import (
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"os"
	"regexp"
	"runtime"
	"slices"
	"strings"
)

const platforms = "linux/amd64,linux/arm64,darwin/amd64,darwin/arm64,windows/amd64,windows/arm64"

func main() {
	out := flag.String("out", "dist", "`directory` for the release files; its contents are replaced")
	on := flag.String("platforms", platforms, "platforms to build for, as `OS/ARCH,...`")
	withClients := flag.Bool("clients", true, "also build the packages for pip and npm, which needs python3 and npm")
	flag.Parse()
	if err := release(".", *out, strings.Split(*on, ","), *withClients); err != nil {
		fmt.Fprintln(os.Stderr, "release:", err)
		os.Exit(1)
	}
}

// release builds the repository at root for each platform, and replaces the directory out with the
// results.
func release(root, out string, platforms []string, withClients bool) error {
	if err := checkReplaceable(out); err != nil {
		return err
	}
	native, err := buildNode(root, runtime.GOOS+"/"+runtime.GOARCH)
	if err != nil {
		return err
	}
	extras, err := native.extras(root)
	if err != nil {
		return err
	}
	nfpm, err := findNFPM(root)
	if err != nil {
		return err
	}
	var targets []target
	for _, platform := range platforms {
		t, err := buildTarget(root, platform, native)
		if err != nil {
			return err
		}
		targets = append(targets, t)
	}
	var clients []file
	if withClients {
		clients, err = buildClients(root, native, targets)
		if err != nil {
			return err
		}
	}
	files, err := pack(targets, extras, clients, nfpm)
	if err != nil {
		return err
	}
	if err := os.RemoveAll(out); err != nil {
		return err
	}
	return writeFiles(out, files)
}

// releaseFileName matches the names of all release files.
var releaseFileName = regexp.MustCompile(`^(SHA256SUMS$|(tkcoord|tkcoord_bin|tkjepsen)-)`)

// checkReplaceable returns an error if the directory out holds something other than a release.
func checkReplaceable(out string) error {
	entries, err := os.ReadDir(out)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	for _, e := range entries {
		name := e.Name()
		if !releaseFileName.MatchString(name) {
			return fmt.Errorf("--out: %s would be replaced, but it holds %s, which is not a release file", out, name)
		}
	}
	return nil
}

// pack returns the release files: an archive for each target, an SBOM for each program, deb and rpm
// packages for each Linux target, one container image for all Linux targets, the files in clients, and
// a SHA256SUMS file that covers all of them.
func pack(targets []target, extras, clients []file, nfpm string) ([]file, error) {
	all := slices.Clone(clients)
	var linux []*binary
	for _, t := range targets {
		files, err := t.archiveAndSBOMs(extras)
		if err != nil {
			return nil, fmt.Errorf("pack %s: %w", t.node.platform(), err)
		}
		all = append(all, files...)
		if t.node.os != "linux" {
			continue
		}
		files, err = t.packages(extras, nfpm)
		if err != nil {
			return nil, err
		}
		all, linux = append(all, files...), append(linux, t.node)
	}
	if len(linux) > 0 {
		f, err := image(linux)
		if err != nil {
			return nil, err
		}
		all = append(all, f)
	}
	return append(all, checksums(all)), nil
}

// archiveAndSBOMs returns t's archive, followed by the SBOM of each of its programs.
func (t target) archiveAndSBOMs(extras []file) ([]file, error) {
	archive, err := t.archive(extras)
	if err != nil {
		return nil, err
	}
	files := []file{archive}
	for _, b := range t.programs() {
		bom, err := b.sbom()
		if err != nil {
			return nil, err
		}
		files = append(files, file{b.releaseName() + ".cdx.json", 0o644, bom})
	}
	return files, nil
}

// packages returns the deb and rpm packages of a Linux target.
func (t target) packages(extras []file, nfpm string) ([]file, error) {
	var files []file
	for _, format := range []string{"deb", "rpm"} {
		node, nodeErr := t.node.nodePackage(format, extras)
		suite, suiteErr := t.suite.suitePackage(format, extras)
		if err := errors.Join(nodeErr, suiteErr); err != nil {
			return nil, err
		}
		for _, p := range []linuxPackage{node, suite} {
			f, err := p.build(nfpm)
			if err != nil {
				return nil, err
			}
			files = append(files, f)
		}
	}
	return files, nil
}
