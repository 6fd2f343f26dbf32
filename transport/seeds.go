package transport

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/store"
)

// seedsFile is a file in the data directory with the gossip addresses of the
// other nodes when they were last seen, one a line. With it a node finds the
// others after a restart, even if it has no seeds in its settings. They do not
// look for a node that left.
const seedsFile = "gossip-seeds"

// endpointsFile is a file in the data directory with the names and gRPC addresses of the
// other nodes, one a line, for whoever has to recover this one.
const endpointsFile = "doors"

// readEndpoints returns the gRPC addresses that were kept in dir, by name.
func readEndpoints(dir string) map[string]string {
	data, err := os.ReadFile(filepath.Join(dir, endpointsFile))
	if err != nil {
		return nil
	}
	endpoints := map[string]string{}
	for line := range strings.Lines(string(data)) {
		if f := strings.Fields(line); len(f) == 2 {
			endpoints[f[0]] = f[1]
		}
	}
	return endpoints
}

// maxSeeds bounds the addresses that are kept.
const maxSeeds = 64

// readSeeds returns what was kept in dir; nothing is no error.
func readSeeds(dir string) []string {
	data, err := os.ReadFile(filepath.Join(dir, seedsFile))
	if err != nil {
		return nil
	}
	return strings.Fields(string(data))
}

// persistSeeds writes down where other nodes are until ctx ends. While there are none
// it leaves those of before.
func (n *Node) persistSeeds(ctx context.Context) error {
	kept := map[string][]string{seedsFile: readSeeds(n.cfg.DataDir)}
	for {
		changed := n.directory.Changed()
		seeds, endpoints := n.seeds()
		for file, now := range map[string][]string{seedsFile: seeds, endpointsFile: endpoints} {
			if len(now) == 0 || slices.Equal(now, kept[file]) {
				continue
			}
			if err := store.WriteFile(filepath.Join(n.cfg.DataDir, file), []byte(strings.Join(now, "\n")+"\n")); err != nil {
				n.log.Warn("addresses of other nodes not kept", "err", err)
			}
			kept[file] = now
		}
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		}
	}
}

// seeds returns where other nodes gossip, and the lines of endpointsFile. That has those that
// are gone, too.
func (n *Node) seeds() (at, endpoints []string) {
	for _, p := range n.directory.Members() {
		if p.ID == string(n.id) || p.Address == "" || len(endpoints) >= maxSeeds {
			continue
		}
		endpoints = append(endpoints, ident.NodeName(raft.ServerID(p.ID))+" "+p.GRPCAddress)
		if p.Present() {
			at = append(at, p.Address)
		}
	}
	slices.Sort(at)
	slices.Sort(endpoints)
	return at, endpoints
}
