// Package debs extracts programs that tests need from Debian packages. It does not install the
// packages, so it changes nothing outside the user's cache and does not need root.
package debs

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// pinned holds the upstream version of each program that tests run. They are those of Debian 12.
// The Debian revision is left open, because the archive drops a revision when it publishes a
// security update. Shared libraries are not pinned.
var pinned = map[string]string{
	"caddy":        "2.6.2",
	"containerd":   "1.6.20",
	"libfaketime":  "0.9.10",
	"nginx":        "1.22.1",
	"prometheus":   "2.42.0",
	"redis-server": "5:7.0.15",
	"redis-tools":  "5:7.0.15",
	"runc":         "1.1.5",
	"wrk":          "4.1.0",
}

// Get returns a directory with the files of the given packages, without their dependencies. The
// directory is in the user's cache, and is filled on first use. If the machine's package lists are
// missing or too old, Get downloads private copies. It fails if apt is not available, or if the
// machine's distribution does not have the pinned version of a program.
func Get(ctx context.Context, packages ...string) (dir string, err error) {
	cache, err := os.UserCacheDir()
	if err != nil {
		return "", err
	}
	cache = filepath.Join(cache, "tkcoord-debs")
	var names []string
	for _, name := range packages {
		names = append(names, name+strings.ReplaceAll(pinned[name], ":", "-"))
	}
	dir = filepath.Join(cache, strings.Join(names, "+"))
	if _, err := os.Stat(dir); err == nil {
		return dir, nil
	}
	if err := os.MkdirAll(cache, 0o755); err != nil {
		return "", err
	}
	tmp, err := os.MkdirTemp(cache, "new-")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(tmp)
	if err := unpack(ctx, tmp, packages); err != nil {
		return "", err
	}
	if err := os.Rename(tmp, dir); err != nil && !errors.Is(err, os.ErrExist) {
		// ErrExist means that another process filled the cache first.
		return "", err
	}
	return dir, nil
}

func unpack(ctx context.Context, dir string, packages []string) error {
	if _, err := exec.LookPath("apt-get"); err != nil {
		return err
	}
	work, err := os.MkdirTemp("", "tkcoord-debian-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(work)
	download := []string{"download", "-q"}
	for _, name := range packages {
		if version, ok := pinned[name]; ok {
			name += "=" + version + "*"
		}
		download = append(download, name)
	}
	if err := run(ctx, work, "apt-get", download...); err != nil {
		if err := os.MkdirAll(filepath.Join(work, "lists", "partial"), 0o755); err != nil {
			return err
		}
		own := []string{"-o", "Dir::State::Lists=" + filepath.Join(work, "lists"), "-o", "Dir::Cache=" + work}
		if uerr := run(ctx, work, "apt-get", append(own, "update", "-q")...); uerr != nil {
			return errors.Join(err, uerr)
		}
		if err := run(ctx, work, "apt-get", append(own, download...)...); err != nil {
			return err
		}
	}
	files, err := filepath.Glob(filepath.Join(work, "*.deb"))
	if err != nil {
		return err
	}
	if len(files) != len(packages) {
		return fmt.Errorf("apt-get download %s: got %d files", strings.Join(packages, " "), len(files))
	}
	for _, f := range files {
		if err := run(ctx, work, "dpkg-deb", "-x", f, dir); err != nil {
			return err
		}
	}
	return nil
}

// Libraries returns the directory of shared libraries under a directory that Get returned, for
// LD_LIBRARY_PATH.
func Libraries(dir string) (string, error) {
	all, err := filepath.Glob(filepath.Join(dir, "usr", "lib", "*-linux-gnu"))
	if err != nil || len(all) != 1 {
		return "", fmt.Errorf("libraries below %s: %v, %w", dir, all, err)
	}
	return all[0], nil
}

func run(ctx context.Context, dir, name string, args ...string) error {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), "LC_ALL=C")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s %s: %w: %s", name, strings.Join(args, " "), err, bytes.TrimSpace(out))
	}
	return nil
}
