package cli

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/health"
)

// mounts enables the tests that mount file systems. Only .ci/nightly sets it.
var mounts = flag.Bool("mounts", false, "also run nodes on small file systems; needs root")

const smallDiskPolicies = `version: 2
policies:
  p: {strategy: gcra, limit: 1000000000, period: 1s}
  slots:
    concurrency: {limit: 1}
`

// Three nodes have disks of 128 MiB and the default settings. No node stops, neither when clients
// write twice that much to the log, nor when another program takes all free space.
func TestSmallDisks(t *testing.T) {
	if !*mounts {
		t.Skip("needs root: run with -mounts")
	}
	for _, logStore := range []string{"wal", "boltdb"} {
		t.Run(logStore, func(t *testing.T) {
			c := startOnSmallDisks(t, logStore)
			c.flood(256 << 20)
			for _, n := range c.nodes {
				if strings.Contains(n.out.String(), "disk space is low") {
					t.Errorf("the log alone made node %s short of space", n.name)
				}
			}

			first := c.named(t, c.admin.leader(t))
			c.keepFull("another node leads", []*child{first}, func(s *tkcoordv1.StatusResponse) bool {
				return s.NodeId != first.name && len(s.Alarms) == 1
			})
			c.flood(64 << 20)

			refusesChecks := func(s *tkcoordv1.StatusResponse) bool {
				_, err := c.limiters[0].Admit(t.Context(), &throttlekitv1.AdmitRequest{Policy: "slots"})
				return len(s.Alarms) == len(c.nodes) && reason.Of(err) == reason.NoSpace && c.check(0, "key") != nil
			}
			c.keepFull("checks are refused", c.nodes, refusesChecks)
			c.admin.changePolicy(t, nil, 1)
			c.checkRunning()
			for _, n := range c.nodes {
				n.kill()
				c.fill(n)
			}
			for _, n := range c.nodes {
				n.start()
			}
			c.keepFull("checks are refused after a restart", c.nodes, refusesChecks)
			c.admin.changePolicy(t, nil, 2)

			for _, n := range c.nodes {
				if err := os.Remove(filepath.Join(c.mountOf[n], "filler")); err != nil {
					t.Fatal(err)
				}
			}
			c.keepFull("the alarms end", nil, func(s *tkcoordv1.StatusResponse) bool { return len(s.Alarms) == 0 })
			c.flood(16 << 20)
			c.waitReady(t)
		})
	}
}

// A smallDisks is a cluster in which each node has a file system of its own.
type smallDisks struct {
	*children
	t        *testing.T
	mountOf  map[*child]string
	admin    *admins
	limiters []throttlekitv1.RateLimiterClient
}

// startOnSmallDisks starts a cluster, and moves each node's data directory to a tmpfs of 128 MiB.
func startOnSmallDisks(t *testing.T, logStore string) *smallDisks {
	t.Setenv("TKCOORD_LOG_STORE", logStore)
	c := &smallDisks{children: startChildren(t, []string{"a", "b", "c"}, smallDiskPolicies), t: t, mountOf: map[*child]string{}}
	for _, n := range c.nodes {
		dir := t.TempDir()
		if err := unix.Mount("none", dir, "tmpfs", 0, "size=128m,mode=700"); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = unix.Unmount(dir, unix.MNT_DETACH) })
		n.kill()
		data := filepath.Join(dir, "data")
		if err := errors.Join(os.Mkdir(data, 0o700), os.CopyFS(data, os.DirFS(filepath.Join(c.dir, n.name)))); err != nil {
			t.Fatal(err)
		}
		c.mountOf[n], n.args = dir, append(n.args, "--data", data)
		n.start()
	}
	c.waitReady(t)
	c.admin = newAdmins(t, c.children)
	for _, conn := range c.dial(t) {
		c.limiters = append(c.limiters, throttlekitv1.NewRateLimiterClient(conn))
	}
	return c
}

// check sends one CheckMany call to the i-th node. It fails unless the cluster allowed the keys.
func (c *smallDisks) check(i int, keys ...string) error {
	ctx, cancel := context.WithTimeout(c.t.Context(), 5*time.Second)
	defer cancel()
	res, err := c.limiters[i%len(c.limiters)].CheckMany(ctx, &throttlekitv1.CheckManyRequest{Policy: "p", Keys: keys, Cost: 1})
	if err == nil && !res.Decisions[0].Allowed {
		return errors.New("the fail mode denied the call")
	}
	return err
}

// flood sends calls of the largest size until the leader's log has been sent size bytes.
func (c *smallDisks) flood(size int64) {
	c.t.Helper()
	const keyLength = min(120, escrow.MaxKeyLen) // longer keys would be hashed, or not fit into an entry
	keys := make([]string, 4096)
	for i := range keys {
		keys[i] = fmt.Sprintf("%0*d", keyLength, i)
	}
	var sent, refused atomic.Int64
	var callers sync.WaitGroup
	deadline := time.Now().Add(4 * testTimeout)
	for i := range 8 {
		callers.Go(func() {
			for sent.Load() < size && time.Now().Before(deadline) {
				if c.check(i, keys...) == nil {
					sent.Add(int64(len(keys) * keyLength))
					continue
				}
				refused.Add(1)
				time.Sleep(10 * time.Millisecond)
			}
		})
	}
	callers.Wait()
	c.checkRunning()
	c.t.Logf("%d MiB of checks were decided, and %d calls failed", sent.Load()>>20, refused.Load())
	if sent.Load() < size {
		c.t.Fatalf("want %d MiB; a further call returns %v", size>>20, c.check(0, keys...))
	}
}

// fill takes all free space of a node's file system, as another program might.
func (c *smallDisks) fill(n *child) {
	c.t.Helper()
	f, err := os.OpenFile(filepath.Join(c.mountOf[n], "filler"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		c.t.Fatal(err)
	}
	defer f.Close()
	if _, err := io.Copy(f, rand.NewChaCha8([32]byte{})); !errors.Is(err, unix.ENOSPC) {
		c.t.Fatal(err)
	}
}

// keepFull waits until done accepts the leader's status. Meanwhile it fills the disk of each of the
// given nodes whenever that node has made room by deleting a part of its log.
func (c *smallDisks) keepFull(what string, nodes []*child, done func(*tkcoordv1.StatusResponse) bool) {
	c.t.Helper()
	within(c.t, what, func() bool {
		c.checkRunning()
		for _, n := range nodes {
			s, err := c.admin.clients[n.name].Status(c.t.Context(), &tkcoordv1.StatusRequest{})
			if err == nil && !health.Report(s.Conditions).Has(health.DiskLow) {
				c.fill(n)
			}
		}
		s, err := c.admin.clients[c.admin.leader(c.t)].Status(c.t.Context(), &tkcoordv1.StatusRequest{})
		return err == nil && done(s)
	})
}

func (c *smallDisks) checkRunning() {
	c.t.Helper()
	for _, n := range c.nodes {
		if n.gone() {
			c.t.Fatalf("node %s has stopped", n.name)
		}
	}
}
