package testcluster

import (
	"bytes"
	"path/filepath"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/backup"
	"github.com/tkcoord/tkcoord/transport"
)

// Backup returns the file that "tkcoord snapshot save" would write now, for Restore.
func (c *Cluster) Backup() []byte {
	c.t.Helper()
	var b bytes.Buffer
	snapshot, err := c.Leader().server.Node().Backup(c.t.Context())
	if err == nil {
		defer snapshot.Release()
		_, err = snapshot.WriteTo(&b)
	}
	if err != nil {
		c.t.Fatalf("servertest: back up cluster %s: %v", c.name, err)
	}
	return b.Bytes()
}

// Restore kills all nodes, and starts the first one as a cluster of one node with the state of a Backup, as
// "tkcoord snapshot restore" does. The cluster's policies are then on a recovery hold.
func (c *Cluster) Restore(snapshot []byte) {
	c.t.Helper()
	c.restore(c.readBackup(snapshot), false)
}

// RestoreForService is like Restore, but has the effect of "--choose service": no policy is put on hold.
func (c *Cluster) RestoreForService(snapshot []byte) {
	c.t.Helper()
	c.restore(c.readBackup(snapshot), true)
}

// RestoreDirectoryForService is like RestoreForService, but takes the newest state in a directory of continuous backups.
func (c *Cluster) RestoreDirectoryForService(dir string) {
	c.t.Helper()
	for _, n := range c.Nodes {
		n.Kill()
	}
	contents, err := backup.List(dir)
	if err != nil {
		c.t.Fatalf("servertest: restore cluster %s: %v", c.name, err)
	}
	restored, err := contents.Restore(c.t.Context(), backup.Until{})
	if err != nil {
		c.t.Fatalf("servertest: restore cluster %s: %v", c.name, err)
	}
	c.restore(restored.Machine, true)
}

func (c *Cluster) readBackup(snapshot []byte) *fsm.Machine {
	c.t.Helper()
	_, m, err := transport.ReadBackup(bytes.NewReader(snapshot))
	if err != nil {
		c.t.Fatalf("servertest: restore cluster %s: %v", c.name, err)
	}
	return m
}

func (c *Cluster) restore(m *fsm.Machine, reopen bool) {
	c.t.Helper()
	for _, n := range c.Nodes {
		n.Kill()
	}
	n := c.Nodes[0]
	c.Nodes = c.Nodes[:1]
	n.config.Node.DataDir, n.config.Node.OpenDisk = filepath.Join(c.t.TempDir(), "restored"), server.DefaultConfig().Node.OpenDisk
	now := clock.Millis(time.Now().UnixMilli())
	note := fsm.AuditNote{Who: "servertest", Wall: now, What: transport.AuditRestore}
	err := transport.ApplyRecovery(m, m.Index(), fsm.Recover{Generation: m.NextGeneration(now), To: now, Reopen: reopen, AuditNote: note})
	if err == nil {
		err = transport.RestoreBackup(n.config.Node.DataDir, n.Name, m, n.config.Node.Log)
	}
	if err != nil {
		c.t.Fatalf("servertest: restore cluster %s: %v", c.name, err)
	}
	n.Start()
}
