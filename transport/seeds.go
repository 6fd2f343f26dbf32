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

// seedsFile is the file in the data directory that lists the last known gossip addresses of the
// other nodes, one per line. It lets a node find the cluster after a restart even if no seeds are
// configured, which matters because the other nodes do not try to contact a node that has left.
const seedsFile = "gossip-seeds"

// endpointsFile is the file in the data directory that lists the names and gRPC addresses of the
// other nodes, one node per line. A recovery of this node uses it to contact them.
const endpointsFile = "endpoints"

// readEndpoints returns the gRPC addresses in the endpointsFile of dir, by node name.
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

// maxSeeds bounds the number of addresses in seedsFile and endpointsFile.
const maxSeeds = 64

// readSeeds returns the addresses in the seedsFile of dir, or nil if the file cannot be read.
func readSeeds(dir string) []string {
	data, err := os.ReadFile(filepath.Join(dir, seedsFile))
	if err != nil {
		return nil
	}
	return strings.Fields(string(data))
}

// persistSeeds keeps seedsFile and endpointsFile up to date until ctx ends. It never replaces a
// file with an empty list.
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
				n.log.Warn("addresses of other nodes not saved", "err", err)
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

// seeds returns the lines of seedsFile and of endpointsFile. The seeds include only nodes that are
// present in gossip, whereas the endpoints also include nodes that have died or left.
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
