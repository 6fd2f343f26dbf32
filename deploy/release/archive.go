package main

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"compress/flate"
	"compress/gzip"
	"crypto/sha256"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
	"path/filepath"
	"time"
)

// A file is a file, directory or symbolic link in a release, an archive or an image. A directory has
// fs.ModeDir in its mode, and no data. A link has fs.ModeSymlink, and its target as data.
type file struct {
	// name is a slash-separated path.
	name string
	mode fs.FileMode
	data []byte
}

// readFiles reads the files that match pattern, and names each with prefix followed by its base
// name. It returns an error if no file matches.
func readFiles(pattern, prefix string) (all []file, err error) {
	paths, err := filepath.Glob(pattern) // Glob sorts its result, which keeps the release reproducible.
	if err != nil {
		return nil, fmt.Errorf("pattern %s: %w", pattern, err)
	}
	if len(paths) == 0 {
		return nil, fmt.Errorf("no files at %s", pattern)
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

// checksums returns the SHA256SUMS file for files, in the format of `sha256sum --check`.
func checksums(files []file) file {
	var b bytes.Buffer
	for _, f := range files {
		fmt.Fprintf(&b, "%x  %s\n", sha256.Sum256(f.data), f.name)
	}
	return file{"SHA256SUMS", 0o644, b.Bytes()}
}

// archive returns an archive with t's programs and extras in one directory. The archive is a zip
// file for Windows and a tar.gz file for other systems.
func (t target) archive(extras []file) (file, error) {
	dir := t.node.releaseName()
	write, suffix := makeTarGzip, ".tar.gz"
	if t.node.os == "windows" {
		write, suffix = makeZip, ".zip"
	}
	var all []file
	for _, b := range t.programs() {
		all = append(all, file{dir + "/" + b.fileName(), 0o755, b.data})
	}
	for _, f := range extras {
		all = append(all, file{dir + "/" + f.name, f.mode, f.data})
	}
	data, err := write(all, t.node.time)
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
	w := gzip.NewWriter(&b) // The header has no name or time, so the output is reproducible.
	if _, err := w.Write(data); err != nil {
		return nil, err
	}
	err := w.Close()
	return b.Bytes(), err
}

// makeTar returns a tar archive of files, all with the modification time at. Directories have owner
// as their user and group ID, and regular files belong to root.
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
		if f.mode&fs.ModeSymlink != 0 {
			h.Typeflag, h.Linkname, h.Size = tar.TypeSymlink, string(f.data), 0
		}
		if err := w.WriteHeader(h); err != nil {
			return nil, err
		}
		if _, err := w.Write(f.data[:h.Size]); err != nil {
			return nil, err
		}
	}
	err := w.Close()
	return b.Bytes(), err
}

// makeZip returns a zip archive of files, all with the modification time at. Each header has the sizes
// and the checksum of its file, because PyPI refuses wheels with the data descriptors that
// zip.Writer.CreateHeader would write.
func makeZip(files []file, at time.Time) ([]byte, error) {
	var b bytes.Buffer
	w := zip.NewWriter(&b)
	for _, f := range files {
		packed, err := compressDeflate(f.data)
		if err != nil {
			return nil, err
		}
		const deflateVersion = 20 // Version 2.0 of the format has introduced deflate.
		h := &zip.FileHeader{
			Name: f.name, Method: zip.Deflate, CreatorVersion: deflateVersion, ReaderVersion: deflateVersion,
			CRC32: crc32.ChecksumIEEE(f.data), CompressedSize64: uint64(len(packed)), UncompressedSize64: uint64(len(f.data)),
		}
		h.SetMode(f.mode)
		h.SetModTime(at) //nolint:staticcheck // CreateRaw ignores the field Modified.
		part, err := w.CreateRaw(h)
		if err != nil {
			return nil, err
		}
		if _, err := part.Write(packed); err != nil {
			return nil, err
		}
	}
	err := w.Close()
	return b.Bytes(), err
}

func compressDeflate(data []byte) ([]byte, error) {
	var b bytes.Buffer
	w, err := flate.NewWriter(&b, flate.DefaultCompression)
	if err != nil {
		return nil, err
	}
	if _, err := w.Write(data); err != nil {
		return nil, err
	}
	err = w.Close()
	return b.Bytes(), err
}
