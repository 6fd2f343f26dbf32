package host

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/tkcoord/tkcoord/jepsen/host/netfault"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
)

// RunCLI runs a command of tkcoord for an operator of this node, and returns what it printed.
func (n *Node) RunCLI(ctx context.Context, args ...string) ([]byte, error) {
	return n.cluster.tool(ctx, n.place.thread, args)
}

// RunCLI runs a tkcoord command against the cluster, from a host that no fault affects, and returns
// its output.
func (c *Cluster) RunCLI(ctx context.Context, args ...string) ([]byte, error) {
	var endpoints []string
	for _, n := range c.nodes {
		endpoints = append(endpoints, n.Direct)
	}
	args = append(args, "--addr="+strings.Join(endpoints, ","))
	if c.tls != nil {
		args = append(args, tlsFlags(c.files)...)
	}
	return c.tool(ctx, c.net.operator(), args)
}

func (c *Cluster) tool(ctx context.Context, on *netfault.Thread, args []string) ([]byte, error) {
	var out, said bytes.Buffer
	cmd := exec.CommandContext(ctx, c.cfg.Binary, args...)
	cmd.Env = append(CleanEnviron(), c.cfg.Env...) // as its nodes have it
	cmd.Stdout, cmd.Stderr = &out, &said
	cmd.SysProcAttr, cmd.WaitDelay = dieWithParent(), outputTime
	err := on.Do(cmd.Start)
	if err == nil {
		err = cmd.Wait()
	}
	if err != nil {
		return out.Bytes(), fmt.Errorf("tkcoord %v: %w: %s", args, err, &said)
	}
	return out.Bytes(), nil
}

// PreservedLogDirs returns the directories that hold a node's logs from before recoveries, and the
// backups from which it was restored. Each is laid out as a data directory.
func PreservedLogDirs(data string) ([]string, error) { return filepath.Glob(data + "-kept-*") }

// PreserveLog copies the log of a node that is down, before a recovery deletes it.
func (n *Node) PreserveLog() error {
	names, err := fs.Glob(os.DirFS(n.DataDir), "raft/wal/*.wal")
	if err != nil {
		return err
	}
	files := make(map[string][]byte)
	for _, name := range append(names, "raft/raft.db") {
		files[name], err = os.ReadFile(filepath.Join(n.DataDir, name))
		if err != nil {
			return err
		}
	}
	return n.keep(files)
}

// PreserveBackup copies a backup from which the cluster is restored. It is laid out as a snapshot
// of raft, under a name that begins with raftlog.BackupPrefix.
func (n *Node) PreserveBackup(path string) error {
	data, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	head, state, ok := bytes.Cut(data, []byte{'\n'}) // see transport.Backup
	var is struct{ Index uint64 }
	if !ok || len(state) < sha256.Size || json.Unmarshal(head, &is) != nil {
		return fmt.Errorf("%s is no backup", path)
	}
	dir := fmt.Sprintf("raft/snapshots/%s%d/", raftlog.BackupPrefix, is.Index)
	return n.keep(map[string][]byte{
		dir + "meta.json": fmt.Appendf(nil, `{"Index": %d}`, is.Index),
		dir + "state.bin": state[:len(state)-sha256.Size],
	})
}

// PreserveSnapshots copies the snapshots of a node that is down: those with which a new generation
// begins, before the node replaces them.
func (n *Node) PreserveSnapshots() error {
	const dir = "raft/snapshots"
	to, err := n.nextKept()
	if err != nil {
		return err
	}
	return os.CopyFS(filepath.Join(to, dir), os.DirFS(filepath.Join(n.DataDir, dir)))
}

// keep writes files to the next of the directories that PreservedLogDirs returns.
func (n *Node) keep(files map[string][]byte) error {
	dir, err := n.nextKept()
	if err != nil {
		return err
	}
	for name, data := range files {
		to := filepath.Join(dir, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(to), 0o755), os.WriteFile(to, data, 0o600)); err != nil {
			return err
		}
	}
	return nil
}

func (n *Node) nextKept() (string, error) {
	before, err := PreservedLogDirs(n.DataDir)
	return fmt.Sprintf("%s-kept-%d", n.DataDir, len(before)), err
}
