//go:build unix

package pki_test

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/pki"
)

// Named pipes stand for files on a hung mount. The test needs real time, because virtual time stops during a system call.
func TestBlockedFilesStayInForce(t *testing.T) {
	t.Parallel() // The test mostly waits.
	files := issueNode(t, t.TempDir(), "n1")
	path := filepath.Join(t.TempDir(), pki.DenyListFile)
	if err := os.WriteFile(path, []byte("name ann"), 0o600); err != nil {
		t.Fatal(err)
	}
	id, list := openTLS(t, files), must(pki.OpenDenyList(path, true, slog.New(slog.DiscardHandler)))
	before := id.Fingerprint()
	for _, name := range []string{files.Key, path} {
		if err := errors.Join(os.Remove(name), syscall.Mkfifo(name, 0o600)); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = must(os.OpenFile(name, os.O_RDWR, 0)).Close() }) // ends the blocked reads
	}
	isBlocked := func(err error) bool { return err != nil && strings.Contains(err.Error(), "blocked") }
	deadline := time.Now().Add(time.Minute)
	for isReported := false; !isReported; time.Sleep(pki.RecheckInterval / 10) {
		if time.Now().After(deadline) {
			t.Fatal("the blocked reads are not reported")
		}
		_, entries, err := list.Status()
		if entries != 1 || id.Fingerprint() != before {
			t.Fatalf("the deny list has %d entries, or the certificate has changed", entries)
		}
		isReported = isBlocked(id.CheckCertificate()) && isBlocked(err)
	}
}
