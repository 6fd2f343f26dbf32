package host

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// A Disk has the data of one node, or the backups, and nothing else: an ext4 in a file behind a
// loop device. So its power can be cut, and nobody else's.
type Disk struct {
	image string // the file; Reap knows it by its name
	dir   string // where it is mounted
}

// diskSize bounds what a disk holds. Its file is as large as what was written.
const diskSize = 4 << 30

// OpenDisk makes an empty disk and mounts it in the directory of a host. Close undoes it.
func OpenDisk(runID, name, host string) (_ *Disk, err error) {
	if os.Geteuid() != 0 {
		return nil, errors.New("disks of their own need root")
	}
	d := &Disk{image: filepath.Join(host, Prefix+runID+"-"+name), dir: filepath.Join(host, "disk")}
	defer func() {
		if err != nil {
			err = fmt.Errorf("disk of %s: %w", name, errors.Join(err, os.RemoveAll(d.image)))
		}
	}()
	if err := errors.Join(os.Mkdir(d.dir, 0o755), os.WriteFile(d.image, nil, 0o600), os.Truncate(d.image, diskSize)); err != nil {
		return nil, err
	}
	if err := system("mkfs.ext4", "-q", "-F", d.image); err != nil {
		return nil, err
	}
	return d, d.mount()
}

// mount takes a free loop device, which is given back when the disk is unmounted.
func (d *Disk) mount() error { return system("mount", "-o", "loop", d.image, d.dir) }

// What makes a file system stop at once: FS_IOC_GOINGDOWN, which is _IOR('X', 125, __u32),
// in the way that writes nothing more, not even its journal.
const (
	goingDown  = 0x8004587d
	noLogFlush = 2
)

// fail makes the disk keep only what it has.
func (d *Disk) fail() error {
	dir, err := os.Open(d.dir)
	if err != nil {
		return err
	}
	defer dir.Close()
	if err := unix.IoctlSetPointerInt(int(dir.Fd()), goingDown, noLogFlush); err != nil {
		return fmt.Errorf("stop the file system in %s: %w", d.dir, err)
	}
	return nil
}

// restart mounts a disk that has failed, as it is found when the power is back. Nobody
// may use it.
func (d *Disk) restart() error {
	if err := unmount(d.dir); err != nil {
		return err
	}
	if err := d.mount(); err != nil {
		return err
	}
	_, err := os.ReadDir(d.dir) // fails if somebody else still has the old mount
	return err
}

// Dir returns the directory at which the disk is mounted.
func (d *Disk) Dir() string { return d.dir }

// CutPower loses what was not synced, and mounts the disk again. A process that uses the disk meanwhile gets errors, and must close its
// files within a second.
func (d *Disk) CutPower() error { return errors.Join(d.fail(), d.restart()) }

// Close leaves what the disk holds in the directory of its host, where the data of a node
// without a disk is, and removes the disk. It may be called twice.
func (d *Disk) Close() error {
	if _, err := os.Stat(d.image); errors.Is(err, os.ErrNotExist) {
		return nil
	}
	err := os.RemoveAll(filepath.Join(d.dir, "lost+found"))
	err = errors.Join(err, os.CopyFS(filepath.Dir(d.dir), os.DirFS(d.dir)))
	return errors.Join(err, unmount(d.dir), os.Remove(d.dir), os.Remove(d.image))
}

// unmount takes a directory or a device. Somebody may be reading it just now.
func unmount(what string) error {
	var err error
	for range 100 {
		err = system("umount", what)
		if err == nil {
			return nil
		}
		time.Sleep(10 * time.Millisecond)
	}
	return err
}

// system runs a program of the system. A Ctrl-C at the terminal is not for it.
func system(name string, args ...string) error {
	cmd := exec.Command(name, args...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", name, err, strings.TrimSpace(string(out)))
	}
	return nil
}

// CutPower ends the node and its disk at once: what was not synced is gone, writes under
// way are torn. When it returns the power is back, and the node is down. It needs
// Config.Disks.
func (n *Node) CutPower() error {
	if n.disk == nil {
		return fmt.Errorf("%s has no disk of its own", n.Name())
	}
	if l, err := n.expectExit(); err == nil {
		_ = l.cmd.Process.Signal(syscall.SIGSTOP) // NB: it must not live to see its disk fail
	}
	err := n.disk.fail()
	if kerr := n.Kill(); !errors.Is(kerr, ErrNotRunning) {
		err = errors.Join(err, kerr)
	}
	return errors.Join(err, n.disk.restart())
}

// probePower cuts the power of a disk.
func probePower() (err error) {
	dir, err := os.MkdirTemp("", "tkjepsen-disk-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	d, err := OpenDisk(NewRunID(), "probe", dir)
	if err != nil {
		return err
	}
	return errors.Join(d.CutPower(), d.Close())
}

// diskReaper knows disks by the files behind loop devices.
func diskReaper() reaper {
	devices := make(map[string]string) // by the names of their files
	return reaper{
		kind: "disk",
		list: func() (names []string, err error) {
			found, err := filepath.Glob("/sys/block/loop*/loop/backing_file")
			for _, path := range found {
				file, err := os.ReadFile(path)
				if err != nil {
					continue // it was given back just now
				}
				name := filepath.Base(strings.TrimSpace(string(file)))
				devices[name] = filepath.Join("/dev", strings.Split(path, "/")[3])
				names = append(names, name)
			}
			return names, err
		},
		remove: func(name string) error { return unmount(devices[name]) },
	}
}
