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
func sample(os string) *binary {
	return newBinary(os, "amd64", &debug.BuildInfo{
		GoVersion: "go1.26.8",
		Main:      debug.Module{Path: "github.com/tkcoord/tkcoord", Version: "v1.2.3+dirty"},
		Deps: []*debug.Module{
			{Path: "github.com/BurntSushi/toml", Version: "v1.0.0"},
			{Path: "old", Version: "v1.0.0", Replace: &debug.Module{Path: "example.com/new", Version: "v2.0.0+incompatible"}},
		},
		Settings: []debug.BuildSetting{{Key: "vcs.time", Value: "2026-12-17T13:05:04Z"}},
	}, []byte("program for "+os))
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
	linux, err := sample("linux").pack(extras)
	if err != nil {
		t.Fatal(err)
	}
	const dir = "tkcoord-1.2.3+dirty-linux-amd64"
	texts, modes := untar(t, gunzip(t, linux[0].data))
	if want := map[string]string{
		dir + "/tkcoord": "program for linux", dir + "/LICENSE": "free",
	}; !maps.Equal(texts, want) || linux[0].name != dir+".tar.gz" {
		t.Errorf("%s holds %v, want %v", linux[0].name, texts, want)
	}
	if got := modes[dir+"/tkcoord"]; got != "0:0 -rwxr-xr-x" {
		t.Errorf("the program is %s", got)
	}
	windows, err := sample("windows").pack(extras)
	if err != nil {
		t.Fatal(err)
	}
	z, err := zip.NewReader(bytes.NewReader(windows[0].data), int64(len(windows[0].data)))
	if err != nil {
		t.Fatal(err)
	}
	program, err := fs.ReadFile(z, "tkcoord-1.2.3+dirty-windows-amd64/tkcoord.exe")
	if err != nil || string(program) != "program for windows" || len(z.File) != 2 {
		t.Errorf("%s: program %q, %v, of %d files", windows[0].name, program, err, len(z.File))
	}
	if len(windows) != 2 || len(linux) != 3 {
		t.Errorf("%d files for windows, %d for linux, want 2 and, with an image, 3", len(windows), len(linux))
	}
}

func TestSBOM(t *testing.T) {
	data, err := sample("linux").sbom()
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
	}
	if !slices.Equal(got, want) {
		t.Errorf("components %q, want %q", got, want)
	}
}

// rootOf resolves an image from its index, as a container runtime does, and returns its layer and
// configuration. It checks every digest and size.
func rootOf(t *testing.T, image []byte) (layer []byte, config map[string]any) {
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
	var index struct{ Manifests []descriptor }
	read(files["index.json"], &index)
	var manifest struct {
		Config descriptor
		Layers []descriptor
	}
	read(blob(index.Manifests[0]), &manifest)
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
	if files[docker[0].Config] != blob(manifest.Config) || files[docker[0].Layers[0]] != blob(manifest.Layers[0]) {
		t.Errorf("manifest.json describes another image: %+v", docker)
	}
	return layer, config
}

func TestImage(t *testing.T) {
	image, err := sample("linux").image()
	if err != nil {
		t.Fatal(err)
	}
	layer, config := rootOf(t, image)
	if user := config["config"].(map[string]any)["User"]; user != "65532:65532" {
		t.Errorf("it runs as %v", user)
	}
	texts, modes := untar(t, layer)
	if got := texts["usr/bin/tkcoord"]; got != "program for linux" {
		t.Errorf("the program is %q", got)
	}
	want := map[string]string{
		"usr/bin/tkcoord": "0:0 -rwxr-xr-x", "var/lib/tkcoord/": "65532:65532 -rwx------", "tmp/": "65532:65532 -rwx------",
	}
	if !maps.Equal(modes, want) {
		t.Errorf("files %v, want %v", modes, want)
	}
}
