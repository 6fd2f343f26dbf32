package main

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"compress/gzip"
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"reflect"
	"runtime/debug"
	"slices"
	"strings"
	"testing"
)

// sample returns a fake binary, for tests of the packaging code.
func sample(name, os, arch string) *binary {
	return newBinary(name, os, arch, &debug.BuildInfo{
		GoVersion: "go1.26.8",
		Main:      debug.Module{Path: "github.com/tkcoord/tkcoord", Version: "v1.2.3+dirty"},
		Deps: []*debug.Module{
			{Path: "github.com/BurntSushi/toml", Version: "v1.0.0"},
			{Path: "old", Version: "v1.0.0", Replace: &debug.Module{Path: "example.com/new", Version: "v2.0.0+incompatible"}},
			{Path: "example.com/local", Version: "v0.0.0", Replace: &debug.Module{Path: "../", Version: "(devel)"}},
		},
		Settings: []debug.BuildSetting{{Key: "vcs.time", Value: "2026-12-17T13:05:04Z"}},
	}, []byte(name+" for "+os+"/"+arch))
}

// sampleTarget returns the fake programs of a Linux release.
func sampleTarget(arch string) target {
	return target{sample("tkcoord", "linux", arch), sample("tkjepsen", "linux", arch)}
}

// untar reads a tar file and returns the contents, owner and mode of each file.
func untar(t *testing.T, data []byte) (texts, modes map[string]string) {
	t.Helper()
	texts, modes = map[string]string{}, map[string]string{}
	for r := tar.NewReader(bytes.NewReader(data)); ; {
		h, err := r.Next()
		if err == io.EOF {
			return texts, modes
		}
		text, err2 := io.ReadAll(r)
		if err != nil || err2 != nil {
			t.Fatal(err, err2)
		}
		texts[h.Name], modes[h.Name] = string(text), fmt.Sprintf("%d:%d %v", h.Uid, h.Gid, fs.FileMode(h.Mode))
	}
}

func gunzip(t *testing.T, data []byte) []byte {
	t.Helper()
	r, err := gzip.NewReader(bytes.NewReader(data))
	if err != nil {
		t.Fatal(err)
	}
	plain, err := io.ReadAll(r)
	if err != nil {
		t.Fatal(err)
	}
	return plain
}

func TestArchives(t *testing.T) {
	extras := []file{{"LICENSE", 0o644, []byte("free")}}
	linux, err := sampleTarget("amd64").archiveAndSBOMs(extras)
	if err != nil {
		t.Fatal(err)
	}
	const dir = "tkcoord-1.2.3+dirty-linux-amd64"
	texts, modes := untar(t, gunzip(t, linux[0].data))
	if want := map[string]string{
		dir + "/tkcoord": "tkcoord for linux/amd64", dir + "/tkjepsen": "tkjepsen for linux/amd64", dir + "/LICENSE": "free",
	}; !maps.Equal(texts, want) || linux[0].name != dir+".tar.gz" {
		t.Errorf("%s holds %v, want %v", linux[0].name, texts, want)
	}
	if got := modes[dir+"/tkcoord"]; got != "0:0 -rwxr-xr-x" {
		t.Errorf("the program is %s", got)
	}
	windows, err := target{node: sample("tkcoord", "windows", "amd64")}.archiveAndSBOMs(extras)
	if err != nil {
		t.Fatal(err)
	}
	z, err := zip.NewReader(bytes.NewReader(windows[0].data), int64(len(windows[0].data)))
	if err != nil {
		t.Fatal(err)
	}
	program, err := fs.ReadFile(z, "tkcoord-1.2.3+dirty-windows-amd64/tkcoord.exe")
	if err != nil || string(program) != "tkcoord for windows/amd64" || len(z.File) != 2 {
		t.Errorf("%s: program %q, %v, of %d files", windows[0].name, program, err, len(z.File))
	}
	if len(windows) != 2 || len(linux) != 3 {
		t.Errorf("%d files for windows, %d for linux, want 2 and, with the SBOM of tkjepsen, 3", len(windows), len(linux))
	}
}

func TestSBOM(t *testing.T) {
	data, err := sample("tkcoord", "linux", "amd64").sbom()
	if err != nil {
		t.Fatal(err)
	}
	var bom struct{ Components []component }
	if err := json.Unmarshal(data, &bom); err != nil {
		t.Fatal(err)
	}
	var got []string
	for _, c := range bom.Components {
		got = append(got, c.PURL)
	}
	want := []string{
		"pkg:golang/std@1.26.8", "pkg:golang/github.com/burntsushi/toml@v1.0.0", "pkg:golang/example.com/new@v2.0.0%2Bincompatible",
		"pkg:golang/example.com/local@v1.2.3%2Bdirty",
	}
	if !slices.Equal(got, want) {
		t.Errorf("components %q, want %q", got, want)
	}
}

// rootOf resolves an image from its index, as a container runtime does, and returns its layer and
// configuration for an architecture. It checks every digest and size.
func rootOf(t *testing.T, image []byte, arch string) (layer []byte, config map[string]any) {
	t.Helper()
	files, _ := untar(t, image)
	read := func(text string, into any) {
		t.Helper()
		if err := json.Unmarshal([]byte(text), into); err != nil {
			t.Fatalf("%v: %q", err, text)
		}
	}
	blob := func(d descriptor) string {
		t.Helper()
		text := files["blobs/"+strings.ReplaceAll(d.Digest, ":", "/")]
		if digest([]byte(text)) != d.Digest || len(text) != d.Size {
			t.Fatalf("%+v: the blob has %d bytes and %s", d, len(text), digest([]byte(text)))
		}
		return text
	}
	var top, index struct{ Manifests []descriptor }
	read(files["index.json"], &top)
	read(blob(top.Manifests[0]), &index)
	i := slices.IndexFunc(index.Manifests, func(d descriptor) bool { return d.Platform["architecture"] == arch })
	if i < 0 || len(top.Manifests) != 1 {
		t.Fatalf("the layout has %+v with %+v, want one index that has %s", top, index, arch)
	}
	var manifest struct {
		Config descriptor
		Layers []descriptor
	}
	read(blob(index.Manifests[i]), &manifest)
	read(blob(manifest.Config), &config)
	layer = gunzip(t, []byte(blob(manifest.Layers[0])))
	if got, want := config["rootfs"].(map[string]any)["diff_ids"], []any{digest(layer)}; !reflect.DeepEqual(got, want) {
		t.Errorf("diff_ids are %v, want %v", got, want)
	}
	var docker []struct {
		Config string
		Layers []string
	}
	read(files["manifest.json"], &docker)
	if files[docker[i].Config] != blob(manifest.Config) || files[docker[i].Layers[0]] != blob(manifest.Layers[0]) {
		t.Errorf("manifest.json describes another image: %+v", docker)
	}
	return layer, config
}

func TestImage(t *testing.T) {
	f, err := image([]*binary{sampleTarget("amd64").node, sampleTarget("arm64").node})
	if err != nil {
		t.Fatal(err)
	}
	for _, arch := range []string{"amd64", "arm64"} {
		layer, config := rootOf(t, f.data, arch)
		if user := config["config"].(map[string]any)["User"]; user != "65532:65532" || config["architecture"] != arch {
			t.Errorf("the image for %s runs as %v on %v", arch, user, config["architecture"])
		}
		texts, modes := untar(t, layer)
		if got := texts["usr/bin/tkcoord"]; got != "tkcoord for linux/"+arch {
			t.Errorf("the program for %s is %q", arch, got)
		}
		want := map[string]string{
			"usr/bin/tkcoord": "0:0 -rwxr-xr-x", "var/lib/tkcoord/": "65532:65532 -rwx------", "tmp/": "65532:65532 -rwx------",
			"usr/bin/tkcoord-dev": "0:0 -rwxrwxrwx", "bin/ratelimit": "0:0 -rwxrwxrwx",
		}
		if !maps.Equal(modes, want) {
			t.Errorf("files %v, want %v", modes, want)
		}
	}
}

func TestOnlyAReleaseIsReplaced(t *testing.T) {
	dir := t.TempDir()
	if err := writeFiles(dir, []file{{"SHA256SUMS", 0o644, nil}, {"tkjepsen-0.1.0-linux-amd64.deb", 0o644, nil}}); err != nil {
		t.Fatal(err)
	}
	for out, ok := range map[string]bool{dir: true, dir + "/new": true, ".": false} {
		if err := checkReplaceable(out); (err == nil) != ok {
			t.Errorf("%s: %v", out, err)
		}
	}
}
