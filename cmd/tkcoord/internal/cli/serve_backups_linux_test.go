package cli

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
)

// mountSmallDisk returns a directory that is a file system of the given size.
func mountSmallDisk(t *testing.T, mebibytes int) string {
	if !*mounts {
		t.Skip("needs root: run with -mounts")
	}
	dir := t.TempDir()
	if err := unix.Mount("none", dir, "tmpfs", 0, fmt.Sprintf("size=%dm,mode=700", mebibytes)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = unix.Unmount(dir, unix.MNT_DETACH) })
	return dir
}

func TestSmallDisksOfBackups(t *testing.T) {
	disk := mountSmallDisk(t, 16)
	n := &nodeWithBackups{newStandalone(t, "policies: {credits: {limit: 0, period: never}}", "--backup-dir", disk), disk}
	n.startReady()
	remount := func(flags uintptr) { n.check(unix.Mount("none", disk, "tmpfs", unix.MS_REMOUNT|flags, "")) }
	filler, spare := filepath.Join(disk, "filler"), t.TempDir()
	fill := func() {
		f, err := os.Create(filler)
		n.check(err)
		defer f.Close()
		if _, err := io.Copy(f, rand.Reader); !errors.Is(err, unix.ENOSPC) {
			t.Fatal(err)
		}
	}
	for problem, fault := range map[string]struct{ begin, end func() }{
		"no space left": {fill, func() { n.check(os.Remove(filler)) }},
		"is not mounted": {
			func() { n.check(errors.Join(unix.Mount(disk, spare, "", unix.MS_BIND, ""), unix.Unmount(disk, 0))) },
			func() { n.check(errors.Join(unix.Mount(spare, disk, "", unix.MS_BIND, ""), unix.Unmount(spare, 0))) },
		},
		"read-only file system": {func() { remount(unix.MS_RDONLY) }, func() { remount(0) }},
	} {
		awaitFinding(t, n.asOperator(), severityOK, checkBackups, "the newest is")
		n.stop()
		fault.begin()
		n.startReady()
		n.topUp(1)
		awaitFinding(t, n.asOperator(), severityFail, checkBackups, problem)
		fault.end()
	}
	awaitFinding(t, n.asOperator(), severityOK, checkBackups, "the newest is")
	n.kill()
	n.restore()
	n.startReady()
	n.wantBalance(3)
}

// The backups share the file system of the data directory, and the node archives more than that holds.
func TestSmallDisksThatAreShared(t *testing.T) {
	const mebibytes = 256
	disk := mountSmallDisk(t, mebibytes)
	const policies = "policies: {credits: {limit: 0, period: never}, p: {limit: 10, period: 1s, maxKeys: 10, onMaxKeys: allow}}"
	backups := filepath.Join(disk, "backups")
	n := &nodeWithBackups{newStandalone(t, policies, "--backup-dir", backups), backups}
	n.data = filepath.Join(disk, "data")
	n.args[2] = n.data
	n.startReady()
	conn, err := grpc.NewClient(n.at["grpc"], grpc.WithTransportCredentials(insecure.NewCredentials()))
	n.check(err)
	defer conn.Close()
	ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer "+n.token("app"))
	// Each key has four random texts, of which 16 bytes each cannot be compressed.
	const keyBytes, keysInCall = 4 * 16, 4096
	for archived := 0; archived < (mebibytes+64)<<20; archived += keyBytes * keysInCall {
		keys := make([]string, keysInCall)
		for i := range keys {
			keys[i] = rand.Text() + rand.Text() + rand.Text() + rand.Text()
		}
		request := &throttlekitv1.CheckManyRequest{Policy: "p", Keys: keys, Cost: 1}
		within(t, "the call is decided", func() bool { // The node sheds calls while its log waits for a snapshot.
			_, err := throttlekitv1.NewRateLimiterClient(conn).CheckMany(ctx, request)
			return err == nil
		})
	}
	n.topUp(7)
	awaitFinding(t, n.asOperator(), severityOK, checkBackups, "the newest is")
	n.stop()
	if said := n.out.String(); strings.Contains(said, "disk space is low") || !strings.Contains(said, "deleting the oldest backup") {
		t.Error("the backups have not made room for the node")
	}
	n.restore()
	n.startReady()
	n.wantBalance(7)
}
