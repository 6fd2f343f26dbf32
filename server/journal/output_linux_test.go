package journal

import (
	"bufio"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

// A limit on the size of files stands in for a full disk. It holds for the whole process, also for the files in which "go test" has
// the process record what it opens, so the test runs in a process of its own.
func TestFullDiskLeavesWholeLines(t *testing.T) {
	const childVariable = "TKCOORD_TEST_LIMITS_FILES"
	if os.Getenv(childVariable) == "" {
		child := exec.CommandContext(t.Context(), os.Args[0], "-test.v", "-test.run=^"+t.Name()+"$")
		child.Env = append(os.Environ(), childVariable+"=1")
		if output, err := child.CombinedOutput(); err != nil || !strings.Contains(string(output), "--- PASS: "+t.Name()) {
			t.Fatalf("the child process did not pass: %v\n%s", err, output)
		}
		return
	}
	var usual syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_FSIZE, &usual); err != nil {
		t.Fatal(err)
	}
	limitFiles := func(bytes uint64) {
		if err := syscall.Setrlimit(syscall.RLIMIT_FSIZE, &syscall.Rlimit{Cur: bytes, Max: usual.Max}); err != nil {
			t.Fatal(err)
		}
	}
	for _, isStream := range []bool{false, true} { // A shell may have redirected the standard output to a file.
		synctest.Test(t, func(t *testing.T) {
			f, err := os.Create(filepath.Join(t.TempDir(), "journal"))
			if err != nil {
				t.Fatal(err)
			}
			defer f.Close()
			cfg := Config{Path: f.Name()}
			if isStream {
				cfg = Config{Stream: f}
			}
			w := startWriter(t, cfg, t.TempDir())
			defer w.Close()
			limitFiles(200)
			appendCharges(w, 1, 3)
			limitFiles(usual.Cur)
			wantLines(t, readFile(t, f.Name()), "1")
			time.Sleep(2 * retryInterval)
			wantLines(t, readFile(t, f.Name()), "1 2 3")
		})
	}
}

func TestNamedPipe(t *testing.T) {
	path := filepath.Join(t.TempDir(), "pipe")
	if err := syscall.Mkfifo(path, 0o600); err != nil {
		t.Fatal(err)
	}
	startWriter(t, Config{Path: path}, t.TempDir()).Close() // The pipe has no reader yet.

	r, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	o := output{path: path}
	if err := o.follow(); err != nil {
		t.Fatal(err)
	}
	line := strings.Repeat("x", 99) + "\n"
	written := make(chan int)
	go func() {
		n, _ := o.write([]byte(strings.Repeat(line, 50_000)))
		o.close()
		written <- n
	}()
	lines := bufio.NewReader(r)
	if _, err := lines.Peek(1); err != nil {
		t.Fatal(err)
	}
	o.interrupt()
	n := <-written
	if text, err := io.ReadAll(lines); err != nil || len(text) != n || n%len(line) != 0 {
		t.Errorf("after %d bytes of whole lines, the pipe has %d bytes: %v", n, len(text), err)
	}
}
