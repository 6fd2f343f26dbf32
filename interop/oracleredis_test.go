package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/tkcoord/tkcoord/internal/testing/debs"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A reference is a Redis that runs the scripts of throttlekit-py. Its clock shows what
// it is told, so that the scripts take the time as they always do, and keys expire when
// they should.
type reference struct {
	client  *redis.Client
	clock   *os.File
	scripts map[string]script // by strategy
}

// A script decides by one strategy. args names its arguments in their order.
type script struct {
	*redis.Script
	args []string
}

// startReference starts a Redis of a directory with the scripts of a Python environment.
func startReference(t *testing.T, root, python string) *reference {
	t.Helper()
	dir := t.TempDir()
	r := &reference{scripts: readScripts(t, python)}
	var err error
	r.clock, err = os.Create(filepath.Join(dir, "clock"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.clock.Close() })
	r.setClock(t, time.Now().UnixMilli())
	libraries, err := debs.Libraries(root)
	if err != nil {
		t.Fatal(err)
	}
	socket := filepath.Join(dir, "redis")
	cmd := command(context.Background(), dir, filepath.Join(root, "usr", "bin", "redis-server"),
		"--port", "0", "--unixsocket", socket, "--save", "", "--appendonly", "no")
	cmd.Env = append(os.Environ(), "TZ=UTC", "LD_LIBRARY_PATH="+libraries,
		// NB: libc's malloc comes before jemalloc's, which asks for the time while
		// libfaketime is still looking for the function that tells it.
		"LD_PRELOAD="+filepath.Join(libraries, "faketime", "libfaketime.so.1")+" libc.so.6",
		"FAKETIME_TIMESTAMP_FILE="+r.clock.Name(), "FAKETIME_FMT=%s", "FAKETIME_NO_CACHE=1", "FAKETIME_DONT_FAKE_MONOTONIC=1")
	log, err := os.Create(filepath.Join(dir, "log"))
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	cmd.Stdout, cmd.Stderr = log, log
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait() // killed
	})
	r.client = redis.NewClient(&redis.Options{Network: "unix", Addr: socket, PoolSize: 1, MaxRetries: -1})
	t.Cleanup(func() { r.client.Close() })
	for deadline := time.Now().Add(10 * time.Second); r.client.Ping(t.Context()).Err() != nil; time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			text, _ := os.ReadFile(log.Name())
			t.Fatalf("Redis does not answer: %s", tail(text))
		}
	}
	r.setClock(t, 1_700_000_000_123)
	if at, err := r.client.Time(t.Context()).Result(); err != nil || at.UnixMilli() != 1_700_000_000_123 {
		t.Fatalf("the clock of Redis shows %v, %v", at, err)
	}
	return r
}

// readScripts reads what the package calls its manifest, and the scripts that check.
func readScripts(t *testing.T, python string) map[string]script {
	t.Helper()
	all, err := filepath.Glob(
		filepath.Join(filepath.Dir(python), "..", "lib", "python*", "site-packages", "throttlekit", "_scripts", "manifest.json"))
	if err != nil || len(all) != 1 {
		t.Fatalf("scripts of throttlekit-py: %v, %v", all, err)
	}
	var manifest struct {
		Scripts []struct {
			Strategy, Role, File string
			Argv                 []string
		}
	}
	text, err := os.ReadFile(all[0])
	err = errors.Join(err, json.Unmarshal(text, &manifest))
	if err != nil {
		t.Fatal(err)
	}
	scripts := make(map[string]script)
	for _, s := range manifest.Scripts {
		if s.Role != "check" {
			continue
		}
		source, err := os.ReadFile(filepath.Join(filepath.Dir(all[0]), s.File))
		if err != nil {
			t.Fatal(err)
		}
		scripts[s.Strategy] = script{redis.NewScript(string(source)), s.Argv}
	}
	return scripts
}

// An asker is a test, or one run of a property.
type asker interface {
	Context() context.Context
	Fatal(args ...any)
}

// setClock sets the clock to an instant in Unix ms. It stands still until the next call.
func (r *reference) setClock(t asker, now int64) {
	// Half a ms more, since the fraction is read as a double. The length is always the
	// same: Redis may read the file at any moment.
	if _, err := r.clock.WriteAt(fmt.Appendf(nil, "%012d.%03d5\n", now/1000, now%1000), 0); err != nil {
		t.Fatal(err)
	}
}

// check has a script decide. The arguments are those of the manifest, by name; a now of
// 0 is the clock.
func (r *reference) check(ctx context.Context, name, key string, args map[string]float64) (strategy.Decision, error) {
	s, ok := r.scripts[name]
	if !ok {
		return strategy.Decision{}, fmt.Errorf("throttlekit-py has no script for %s", name)
	}
	var argv []any
	for _, a := range s.args {
		x, ok := args[a]
		if !ok {
			return strategy.Decision{}, fmt.Errorf("%s wants %s", name, a)
		}
		argv = append(argv, strconv.FormatFloat(x, 'g', -1, 64))
	}
	reply, err := s.Run(ctx, r.client, []string{key}, argv...).Int64Slice()
	if err != nil || len(reply) != 5 {
		return strategy.Decision{}, fmt.Errorf("%s of %s: %v, %w", name, strings.Join(s.args, " "), reply, err)
	}
	return strategy.Decision{Allowed: reply[0] == 1, Limit: reply[1], Remaining: reply[2], ResetAt: reply[3], RetryAfter: reply[4]}, nil
}
