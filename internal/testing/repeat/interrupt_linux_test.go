package main

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"
)

// detachingTest starts a child in a session of its own, which keeps the named pipe open for writing.
const detachingTest = `package a
import ("os"; "os/exec"; "syscall"; "testing"; "time")
func TestDetach(t *testing.T) {
	pipe, _ := os.OpenFile("pipe", os.O_WRONLY, 0)
	child := exec.Command("sh", "-c", "echo; exec sleep 120")
	child.Stdout, child.SysProcAttr = pipe, &syscall.SysProcAttr{Setsid: true}
	child.Start()
	time.Sleep(2 * time.Minute)
}
`

func TestInterruptEndsTheChildrenOfTests(t *testing.T) {
	root := newRepository(t, map[string]string{"a/a_test.go": detachingTest})
	path := filepath.Join(root, "a", "pipe")
	if err := syscall.Mkfifo(path, 0o600); err != nil {
		t.Fatal(err)
	}
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	ended := make(chan error, 1)
	go func() { ended <- run(ctx, root, []string{"./a"}, 1, time.Hour, io.Discard) }()
	opened := make(chan *os.File, 1)
	go func() {
		pipe, _ := os.Open(path) // This blocks until the test runs. After a failure, Read fails below.
		opened <- pipe
	}()
	var pipe *os.File
	select {
	case pipe = <-opened:
		defer pipe.Close()
	case err := <-ended:
		t.Fatalf("the test has not run: %v", err)
	}
	if _, err := pipe.Read(make([]byte, 1)); err != nil {
		t.Fatal(err)
	}

	interrupt()
	if err := <-ended; !errors.Is(err, errInterrupted) || errors.Is(err, errTooLittleTime) {
		t.Errorf("got %v, want only %v", err, errInterrupted)
	}
	if err := pipe.SetReadDeadline(time.Now().Add(30 * time.Second)); err != nil {
		t.Fatal(err)
	}
	if _, err := io.ReadAll(pipe); err != nil {
		t.Errorf("the child of the test still runs: %v", err)
	}
}
