package main

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"
)

// A file is part of a release, of an archive or of an image. A directory has the
// mode of one, and no data.
type file struct {
	name string // with slashes
	mode fs.FileMode
	data []byte
}

// readFiles reads the files that match, and puts a directory before their names.
// None is an error.
func readFiles(pattern, prefix string) (all []file, err error) {
	paths, err := filepath.Glob(pattern) // sorted
	if err != nil || len(paths) == 0 {
		return nil, fmt.Errorf("no files at %s: %w", pattern, err)
	}
	for _, p := range paths {
		data, err := os.ReadFile(p)
		if err != nil {
			return nil, err
		}
		all = append(all, file{prefix + filepath.Base(p), 0o644, data})
	}
	return all, nil
}

func writeFiles(dir string, files []file) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	for _, f := range files {
		if err := os.WriteFile(filepath.Join(dir, f.name), f.data, f.mode); err != nil {
			return err
		}
	}
	return nil
}

// checksums is a file for `sha256sum --check`.
func checksums(files []file) file {
	var b bytes.Buffer
	for _, f := range files {
		fmt.Fprintf(&b, "%x  %s\n", sha256.Sum256(f.data), f.name)
	}
	return file{"SHA256SUMS", 0o644, b.Bytes()}
}

// archive returns the program and the extras in a directory: a zip file for
// Windows, a tar.gz for the others.
func (b *binary) archive(dir string, extras []file) (file, error) {
	program := file{"tkcoord", 0o755, b.data}
	pack, suffix := makeTarGzip, ".tar.gz"
	if b.os == "windows" {
		program.name, pack, suffix = "tkcoord.exe", makeZip, ".zip"
	}
	var all []file
	for _, f := range append([]file{program}, extras...) {
		f.name = dir + "/" + f.name
		all = append(all, f)
	}
	data, err := pack(all, b.time)
	return file{dir + suffix, 0o644, data}, err
}

func makeTarGzip(files []file, at time.Time) ([]byte, error) {
	plain, err := makeTar(files, at, 0)
	if err != nil {
		return nil, err
	}
	return compressGzip(plain)
}

func compressGzip(data []byte) ([]byte, error) {
	var b bytes.Buffer
	w := gzip.NewWriter(&b) // without a name or a time in its header
	if _, err := w.Write(data); err != nil {
		return nil, err
	}
	err := w.Close()
	return b.Bytes(), err
}

// makeTar returns the files with one time. Directories belong to owner, both user and
// group, and the rest to root.
func makeTar(files []file, at time.Time, owner int) ([]byte, error) {
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	for _, f := range files {
		h := &tar.Header{
			Name:     f.name,
			Mode:     int64(f.mode.Perm()),
			Size:     int64(len(f.data)),
			ModTime:  at,
			Typeflag: tar.TypeReg,
			Format:   tar.FormatPAX,
		}
		if f.mode.IsDir() {
			h.Typeflag, h.Uid, h.Gid = tar.TypeDir, owner, owner
		}
		if err := w.WriteHeader(h); err != nil {
			return nil, err
		}
		if _, err := w.Write(f.data); err != nil {
			return nil, err
		}
	}
	err := w.Close()
	return b.Bytes(), err
}

func makeZip(files []file, at time.Time) ([]byte, error) {
	var b bytes.Buffer
	w := zip.NewWriter(&b)
	for _, f := range files {
		h := &zip.FileHeader{Name: f.name, Method: zip.Deflate, Modified: at}
		h.SetMode(f.mode)
		part, err := w.CreateHeader(h)
		if err != nil {
			return nil, err
		}
		if _, err := part.Write(f.data); err != nil {
			return nil, err
		}
	}
	err := w.Close()
	return b.Bytes(), err
}
