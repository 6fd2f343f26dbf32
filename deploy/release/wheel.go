package main

import (
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

// These describe the packages tkcoord-bin in both registries.
const (
	programSummary = "The program tkcoord, a server for rate limits, quotas and concurrency limits"
	repositoryURL  = "https://github.com/tkcoord/tkcoord"
	programReadme  = `# tkcoord-bin

This package installs the program ` + "`tkcoord`" + `, which is both the server and the command-line tool.
The client library is the package ` + "`tkcoord`" + `, whose helpers for tests find the program here.

Start with [the quickstart](` + repositoryURL + `/blob/main/docs/developers/quickstart.md).
`
)

// wheelPlatforms has the platform tags of each wheel, in sorted order. The program is linked
// statically, so one wheel serves Linux with glibc and with musl. Go 1.27 needs macOS 13.
var wheelPlatforms = map[string][]string{
	"linux/amd64":   {"manylinux2014_x86_64", "manylinux_2_17_x86_64", "musllinux_1_1_x86_64"},
	"linux/arm64":   {"manylinux2014_aarch64", "manylinux_2_17_aarch64", "musllinux_1_1_aarch64"},
	"darwin/amd64":  {"macosx_13_0_x86_64"},
	"darwin/arm64":  {"macosx_13_0_arm64"},
	"windows/amd64": {"win_amd64"},
	"windows/arm64": {"win_arm64"},
}

// packWheels returns a wheel of tkcoord-bin for each of the programs. They get the version of the
// wheel with the name client, in which hatchling has normalised it.
func packWheels(root, client string, programs []*binary) ([]file, error) {
	license, err := os.ReadFile(filepath.Join(root, "LICENSE"))
	if err != nil {
		return nil, err
	}
	version := strings.Split(client, "-")[1]
	var all []file
	for _, b := range programs {
		f, err := b.wheel(version, license)
		if err != nil {
			return nil, err
		}
		all = append(all, f)
	}
	return all, nil
}

// wheel returns a wheel without Python code, which installs b in the directory for scripts.
func (b *binary) wheel(version string, license []byte) (file, error) {
	tags := wheelPlatforms[b.platform()]
	if tags == nil {
		return file{}, fmt.Errorf("no wheel is defined for %s, so give --clients=false", b.platform())
	}
	name := "tkcoord_bin-" + version
	metadata := fmt.Sprintf("Metadata-Version: 2.4\nName: tkcoord-bin\nVersion: %s\nSummary: %s\nProject-URL: Source, %s\n"+
		"License-Expression: Apache-2.0\nLicense-File: LICENSE\nDescription-Content-Type: text/markdown\n\n%s",
		version, programSummary, repositoryURL, programReadme)
	format := "Wheel-Version: 1.0\nGenerator: tkcoord-release\nRoot-Is-Purelib: false\n"
	for _, tag := range tags {
		format += "Tag: py3-none-" + tag + "\n"
	}
	files := []file{
		{name + ".data/scripts/" + b.fileName(), 0o755, b.data},
		{name + ".dist-info/METADATA", 0o644, []byte(metadata)},
		{name + ".dist-info/WHEEL", 0o644, []byte(format)},
		{name + ".dist-info/licenses/LICENSE", 0o644, license},
	}
	var record []byte
	for _, f := range files {
		sum := sha256.Sum256(f.data)
		record = fmt.Appendf(record, "%s,sha256=%s,%d\n", f.name, base64.RawURLEncoding.EncodeToString(sum[:]), len(f.data))
	}
	recordName := name + ".dist-info/RECORD"
	data, err := makeZip(append(files, file{recordName, 0o644, fmt.Appendf(record, "%s,,\n", recordName)}), b.time)
	return file{name + "-py3-none-" + strings.Join(tags, ".") + ".whl", 0o644, data}, err
}
