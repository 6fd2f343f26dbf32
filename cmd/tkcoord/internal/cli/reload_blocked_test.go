//go:build unix

package cli

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

// A named pipe stands for a file on a hung mount.
func TestBlockedSecretFileIsInvalid(t *testing.T) {
	t.Parallel() // The test mostly waits.
	o, path := defaultServeOptions(), filepath.Join(t.TempDir(), "secret")
	o.access.fleetSecretFile = path
	if err := syscall.Mkfifo(path, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := o.listSecretFiles()[0].Check(); err == nil || !strings.Contains(err.Error(), "blocked") {
		t.Errorf("got %v, want an error for a blocked read", err)
	}
	if pipe, err := os.OpenFile(path, os.O_RDWR, 0); err == nil {
		_ = pipe.Close() // ends the blocked read
	}
}

func TestHangupEndsWhenTheKeyFileBlocks(t *testing.T) {
	t.Parallel() // The test mostly waits.
	files := foreignCertificate(t)
	log := slog.New(slog.DiscardHandler)
	certificates, err := files.Open(log)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(os.Remove(files.Key), syscall.Mkfifo(files.Key, 0o600)); err != nil {
		t.Fatal(err)
	}
	if got := reloadTLS(certificates, log); got != "kept" {
		t.Errorf("the result of the reload is %q, want kept", got)
	}
	if pipe, err := os.OpenFile(files.Key, os.O_RDWR, 0); err == nil {
		_ = pipe.Close() // ends the blocked read
	}
}
