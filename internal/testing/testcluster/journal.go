package testcluster

import (
	"errors"
	"os"
	"slices"
	"strings"
)

// WithJournal gives each node a journal in a temporary file, which Cluster.Journal reads.
func WithJournal() Option {
	return func(o *options) { o.hasJournal = true }
}

// Journal waits until the running nodes have written the lines of all committed commands. It returns the lines of all nodes that the
// cluster has had, sorted and without repeats. The cluster must have a leader.
func (c *Cluster) Journal() (lines []string) {
	c.t.Helper()
	if !c.options.hasJournal {
		c.t.Fatalf("servertest: cluster %s was started without WithJournal", c.name)
	}
	applied := c.Leader().server.Node().AppliedIndex()
	for _, n := range c.running() {
		c.await("wait for the journal of node "+n.Name, func() error {
			if n.server.Node().AppliedIndex() < applied || n.server.Journal().Status().QueuedBytes > 0 {
				return errors.New("it has not written all lines")
			}
			return nil
		})
	}
	for _, path := range c.journals {
		text, err := os.ReadFile(path)
		if err != nil {
			c.t.Fatalf("servertest: %v", err)
		}
		ofNode := strings.Split(string(text), "\n")
		lines = append(lines, ofNode[:len(ofNode)-1]...) // The last element is empty, or a line that is being written.
	}
	slices.Sort(lines)
	return slices.Compact(lines)
}
