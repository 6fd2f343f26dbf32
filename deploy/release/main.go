// Command release builds the release files of the commit that is checked out. It needs no container
// engine:
//
//	go run ./deploy/release
//
// The output is reproducible: the same commit and Go version produce the same bytes on any machine.
package main

import (
	"flag"
	"fmt"
	"os"
	"runtime"
	"strings"
)

const platforms = "linux/amd64,linux/arm64,darwin/amd64,darwin/arm64,windows/amd64,windows/arm64"

func main() {
	out := flag.String("out", "dist", "`directory` for the release files; its contents are replaced")
	on := flag.String("platforms", platforms, "platforms to build for, as `OS/ARCH,...`")
	flag.Parse()
	if err := release(".", *out, strings.Split(*on, ",")); err != nil {
		fmt.Fprintln(os.Stderr, "release:", err)
		os.Exit(1)
	}
}

// release builds the repository at root for each platform, and replaces the directory out with the
// results: an archive and an SBOM for each platform, a container image for each Linux platform, and
// a SHA256SUMS file that covers all of them.
func release(root, out string, platforms []string) error {
	native, err := build(root, runtime.GOOS+"/"+runtime.GOARCH)
	if err != nil {
		return err
	}
	extras, err := native.extras(root)
	if err != nil {
		return err
	}
	var made []file
	for _, platform := range platforms {
		b := native
		if platform != native.platform() {
			b, err = build(root, platform)
			if err != nil {
				return err
			}
		}
		files, err := b.pack(extras)
		if err != nil {
			return fmt.Errorf("pack %s: %w", platform, err)
		}
		made = append(made, files...)
	}
	made = append(made, checksums(made))
	if err := os.RemoveAll(out); err != nil {
		return err
	}
	return writeFiles(out, made)
}

// pack returns the release files for b's platform.
func (b *binary) pack(extras []file) ([]file, error) {
	name := "tkcoord-" + b.version + "-" + b.os + "-" + b.arch
	archive, err := b.archive(name, extras)
	if err != nil {
		return nil, err
	}
	bom, err := b.sbom()
	if err != nil {
		return nil, err
	}
	files := []file{archive, {name + ".cdx.json", 0o644, bom}}
	if b.os == "linux" {
		image, err := b.image()
		if err != nil {
			return nil, err
		}
		files = append(files, file{name + ".image.tar", 0o644, image})
	}
	return files, nil
}
