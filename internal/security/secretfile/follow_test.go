package secretfile_test

import (
	"bytes"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/secretfile"
)

// A changed file is reloaded. An invalid or missing file changes nothing, and is logged once
// without its content.
func TestFileIsReloaded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // for a fake clock
		path := filepath.Join(t.TempDir(), "secret")
		write := func(text string) {
			t.Helper()
			if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		parse := func(text []byte) (string, error) {
			if strings.HasPrefix(string(text), "bad") {
				return "", errors.New("it is bad")
			}
			return string(text), nil
		}
		if _, err := secretfile.Open(path, nil, parse); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("Open of no file = %v", err)
		}
		write("one")
		var log bytes.Buffer
		f, err := secretfile.Open(path, slog.New(slog.NewTextHandler(&log, nil)), parse)
		if err != nil {
			t.Fatal(err)
		}
		is := func(want string) {
			t.Helper()
			for range 3 {
				time.Sleep(time.Second)
				if got := f.Current(); got != want {
					t.Errorf("it is %q, want %q", got, want)
				}
			}
		}
		is("one")
		write("two")
		is("two")
		write("bad hidden")
		is("two")
		if err := os.Remove(path); err != nil {
			t.Fatal(err)
		}
		is("two")
		if text := log.String(); strings.Count(text, "\n") != 1 || !strings.Contains(text, "it is bad") ||
			strings.Contains(text, "hidden") {
			t.Errorf("the log says:\n%s", text)
		}
		write("two") // as before
		is("two")
		if text := log.String(); !strings.Contains(text, "file is valid again") {
			t.Errorf("the log says:\n%s", text)
		}
	})
}

// While a reload is blocked, callers get the last content, and then also an error. The reload takes effect when it returns.
func TestBlockedReloadKeepsTheContent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		path, unblock := filepath.Join(t.TempDir(), "secret"), make(chan struct{})
		if err := os.WriteFile(path, []byte("one"), 0o600); err != nil {
			t.Fatal(err)
		}
		f, err := secretfile.Open(path, slog.New(slog.DiscardHandler), func(text []byte) (string, error) {
			if string(text) == "two" {
				<-unblock
			}
			return string(text), nil
		})
		if err := errors.Join(err, os.WriteFile(path, []byte("two"), 0o600)); err != nil {
			t.Fatal(err)
		}
		expect := func(want string, isInvalid bool, maxWait time.Duration) {
			t.Helper()
			start := time.Now()
			if got, err := f.Status(); got != want || (err != nil) != isInvalid || time.Since(start) > maxWait {
				t.Errorf("got %q, %v after %v; want %q", got, err, time.Since(start), want)
			}
		}
		time.Sleep(time.Second)
		expect("one", false, 100*time.Millisecond)
		expect("one", false, 0)
		time.Sleep(2 * time.Second)
		expect("one", true, 0)
		close(unblock)
		synctest.Wait()
		expect("two", false, 0)
	})
}
