package cli

import (
	"context"
	"crypto/sha256"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/backup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

func filesIn(t *testing.T, dir string) (names []string) {
	t.Helper()
	all, err := os.ReadDir(dir)
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range all {
		names = append(names, e.Name())
	}
	return names
}

// A snapshot file is either complete or absent. It describes itself, and can be restored into a
// cluster.
func TestSnapshotFile(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, onePolicy)
	addr, dir := c.members[0].addresses().GRPC, t.TempDir()
	file := filepath.Join(dir, "a.snap")
	save := func(args ...string) result {
		return tkcoord(t, append([]string{"snapshot", "save", "--addr", addr}, args...)...)
	}
	save(file).wants(t, exitDone, "")
	save(file).wants(t, exitFailed, `tkcoord: snapshot save: .* exists already \(--overwrite replaces it\)\n`)
	save(file, "--overwrite").wants(t, exitDone, "")
	if left := filesIn(t, dir); len(left) != 1 {
		t.Errorf("files %v, want a.snap alone", left)
	}
	r := tkcoord(t, "snapshot", "inspect", file)
	r.wants(t, exitDone, "")
	for _, want := range []string{"policies   api\n", "checksum   right\n", "generation 1\n"} {
		if !strings.Contains(r.stdout, want) {
			t.Errorf("inspect says\n%swant %q", r.stdout, want)
		}
	}

	whole, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	half := fileOf(t, "half.snap", string(whole[:len(whole)/2]))
	tkcoord(t, "snapshot", "inspect", half).wants(t, exitFailed, `.*not a valid snapshot file: .*\(use an older snapshot\)\n`)

	data := filepath.Join(t.TempDir(), "data")
	restore := []string{"snapshot", "restore", file, "--data-dir", data, "--node-id", "b", "--choose", "safety"}
	tkcoord(t, append(restore, "--yes")...).wants(t, exitFailed, `.*nodes of the old cluster are running: .*--force.*\n`)
	if _, err := os.Stat(data); !os.IsNotExist(err) {
		t.Errorf("after a refusal: %v, want no directory", err)
	}
	tkcoord(t, append(restore, "--force")...).wants(t, exitFailed, `(?s).*not confirmed: nothing was changed.*add --yes.*\n`)
	r = tkcoord(t, append(restore, "--force", "--yes")...)
	r.wants(t, exitDone, "")
	if !strings.Contains(r.stdout, "SERVICE: EXCESS") || !strings.Contains(r.stdout, "Start node b now") {
		t.Errorf("restore says\n%s", r.stdout)
	}
	tkcoord(t, append(restore, "--yes")...).wants(t, exitFailed, `.*it is not empty.*\n`)
	tkcoord(t, "operator", "recover", "--data", data, "--dry-run").wants(t, exitDone, "")
	tkcoord(t, "operator", "recover", "--data", dir).wants(t, exitFailed, `.*no node has its data there.*\n`)
}

// The newest snapshots of a cluster are kept, and other clusters' snapshots are not touched.
func TestKeepSnapshots(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, onePolicy)
	addr, dir := c.members[0].addresses().GRPC, t.TempDir()
	for _, name := range []string{"notes.txt", "other.snap"} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte("mine\n"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	tkcoord(t, "snapshot", "inspect", dir).wants(t, exitFailed, `(?s).*has no snapshot.*other.snap.*\n`)
	for range 3 {
		r := tkcoord(t, "snapshot", "save", "--keep", "2", "--addr", addr, dir)
		r.wants(t, exitDone, "")
		path, _, _ := strings.Cut(strings.TrimPrefix(r.stdout, "saved "), ": ")
		if _, err := os.Stat(path); err != nil {
			t.Errorf("the newest one: %v", err)
		}
		if shown := tkcoord(t, "snapshot", "inspect", dir, "-o", "json"); !strings.Contains(shown.stdout, filepath.Base(path)) {
			t.Errorf("inspect of the directory does not show the newest snapshot, %s:\n%s%s", path, shown.stdout, shown.stderr)
		}
	}
	if kept, err := backup.List(dir); err != nil || len(kept.Snapshots) != 2 || len(filesIn(t, dir)) != 4 {
		t.Errorf("got %v and the files %v, want 2 snapshots and the other files", err, filesIn(t, dir))
	}
	other := startReal(t, 1, onePolicy).members[0].addresses().GRPC
	tkcoord(t, "snapshot", "save", "--keep", "1", "--addr", other, dir).wants(t, exitDone, "")
	tkcoord(t, "snapshot", "restore", dir, "--data", t.TempDir()).wants(t, exitFailed, `.*several clusters, .* or name a file\)\n`)
	ctx, cancel := context.WithCancel(t.Context())
	var out, errs output
	ended := make(chan int)
	go func() {
		ended <- run(ctx, []string{"snapshot", "save", "--every", "1s", "--addr", refusing(t), dir}, nil, &out, &errs)
	}()
	within(t, "it says that it goes on", func() bool { return strings.Count(errs.String(), "will try again in 1s") > 1 })
	cancel()
	if code := <-ended; code != exitDone {
		t.Errorf("after it was stopped: exit code %d, want 0", code)
	}
}

// A stalledNode is a node that sends only the beginning of a snapshot.
type stalledNode struct {
	tkcoordv1.UnimplementedAdminServer
	sent chan struct{}
}

func (s *stalledNode) SaveSnapshot(
	_ *tkcoordv1.SaveSnapshotRequest, stream grpc.ServerStreamingServer[tkcoordv1.SaveSnapshotResponse],
) error {
	if got := metadata.ValueFromIncomingContext(stream.Context(), "authorization"); !slices.Equal(got, []string{"Bearer t0ken"}) {
		return status.Errorf(codes.Unauthenticated, "the token is %q", got)
	}
	if err := stream.Send(&tkcoordv1.SaveSnapshotResponse{Data: []byte("{")}); err != nil {
		return err
	}
	s.sent <- struct{}{}
	<-stream.Context().Done()
	return nil
}

// Neither an interrupted command nor a stalled node leaves a partial file.
func TestHalfSnapshot(t *testing.T) {
	t.Parallel()
	s := &stalledNode{sent: make(chan struct{}, 1)}
	addr := serveAdmin(t, s)
	for _, how := range []string{"Ctrl-C", "a node that hangs"} {
		dir := t.TempDir()
		ctx, cancel := context.WithCancel(t.Context())
		args := []string{"snapshot", "save", "--addr", addr, "--token-file", fileOf(t, "token", "t0ken"), filepath.Join(dir, "a.snap")}
		if how == "Ctrl-C" {
			go func() { <-s.sent; cancel() }()
		} else {
			args = append(args, "--timeout", "200ms")
		}
		var out, errs output
		if code := run(ctx, args, nil, &out, &errs); code != exitFailed || len(filesIn(t, dir)) > 0 ||
			strings.Contains(errs.String(), "not allowed") {
			t.Errorf("%s: exit code %d, %s and files %v; want 1 and none", how, code, &errs, filesIn(t, dir))
		}
		cancel()
	}
}

// Without a leader nothing can be saved. The command reports the missing leader, and not a slow
// node.
func TestSnapshotWithoutLeader(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	c.set(func() { c.leader = -1 })
	r := tkcoord(t, "snapshot", "save", "--timeout", "3s", "--addr", c.nodes[0].addr, filepath.Join(t.TempDir(), "a.snap"))
	r.wants(t, exitFailed, `tkcoord: snapshot save: .*: not the leader \(tkcoord status shows more\)\n`)
}

// An unrestorable is a node that sends a snapshot with a valid checksum and a state that cannot be
// restored.
type unrestorable struct {
	tkcoordv1.UnimplementedAdminServer
}

func (unrestorable) SaveSnapshot(_ *tkcoordv1.SaveSnapshotRequest, s grpc.ServerStreamingServer[tkcoordv1.SaveSnapshotResponse]) error {
	data := []byte(`{"tkcoord_snapshot":1,"cluster":"c","cluster_id":"c0ffee","index":9}` + "\nno state")
	sum := sha256.Sum256(data)
	return s.Send(&tkcoordv1.SaveSnapshotResponse{Data: append(data, sum[:]...)})
}

// A snapshot that cannot be restored is not saved, and replaces no older one.
func TestUnrestorableSnapshotIsNotSaved(t *testing.T) {
	t.Parallel()
	addr := serveAdmin(t, unrestorable{})
	const content = `{"tkcoord_snapshot":1,"cluster_id":"c0ffee","index":1}` + "\n"
	dir := t.TempDir()
	older := filepath.Join(dir, "older.snap")
	if err := os.WriteFile(older, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, args := range [][]string{{"--keep", "1", dir}, {"--overwrite", older}} {
		r := tkcoord(t, append([]string{"snapshot", "save", "--addr", addr}, args...)...)
		r.wants(t, exitFailed, `.*nothing was saved.*\n`)
		kept, err := os.ReadFile(older)
		if r.stdout != "" || err != nil || string(kept) != content || len(filesIn(t, dir)) != 1 {
			t.Errorf("%v: printed %q and left %v, %v; want only the older file, unchanged", args, r.stdout, filesIn(t, dir), err)
		}
	}
}
