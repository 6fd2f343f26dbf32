package transport

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/hashicorp/raft"
	"github.com/tkcoord/tkcoord/internal/bug"
)

// A nodeIdentity says who a node is: the server to which its log and its vote
// belong, and the cluster of that server.
//
// It is kept in two places: in the store, beside the log and the vote, and in a
// file in the data directory. If a node lost its log and kept its id, the
// others would count on entries that it no longer has, and acknowledged entries
// could be lost. So a node starts only if both places agree, or as a new server
// if both are empty.
type nodeIdentity struct {
	server  raft.ServerID // name/incarnation
	cluster string        // its lineage; "" until the node has learnt it from the log
}

const identityFile = "identity"

var identityKey = []byte("tkcoord/identity")

// ErrIncomplete: a part of the data directory is missing, or belongs to another
// node.
var ErrIncomplete = errors.New("the data directory is incomplete")

const startOver = "if it cannot be had back, clear the data directory: the node then joins as a new server"

// openDirectory makes a node's data directory if need be, and refuses that of another
// node. NB: before the stores are opened, which wait for a process that has them.
func openDirectory(dir, name string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	text, err := os.ReadFile(filepath.Join(dir, identityFile))
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return parseIdentity(string(text)).named(dir, name)
}

// named reports that a directory belongs to a node of another name.
func (id nodeIdentity) named(dir, name string) error {
	if got := nodeName(id.server); id.server != "" && got != name {
		return fmt.Errorf("%s belongs to node %q, not to %q", dir, got, name)
	}
	return nil
}

// openIdentity returns who the node with this name and directory is, and makes it
// somebody new if both directory and store are empty. hasState says whether raft
// holds anything.
func openIdentity(dir, name string, store raft.StableStore, hasState bool) (nodeIdentity, error) {
	path := filepath.Join(dir, identityFile)
	text, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nodeIdentity{}, err
	}
	kept, err := readValue(store, identityKey)
	if err != nil {
		return nodeIdentity{}, err
	}
	inFile, inStore := parseIdentity(string(text)), parseIdentity(kept)
	incomplete := func(format string, args ...any) (nodeIdentity, error) {
		return nodeIdentity{}, fmt.Errorf("%s: %w: %s; %s", dir, ErrIncomplete, fmt.Sprintf(format, args...), startOver)
	}
	switch {
	case inFile.server == "" && inStore.server == "" && !hasState:
		id := nodeIdentity{server: raft.ServerID(name + "/" + randomHex(4))}
		return id, id.keep(dir, store)
	case inFile.server == "" && !hasState: // the first start was interrupted between the two
	case inStore.server == "" && bug.Planted(bug.VoteForgotten):
		return inFile, inFile.keep(dir, store)
	case inStore.server == "":
		return incomplete("it was in use, and the log is gone: is %s mounted?", filepath.Join(dir, "raft"))
	case inFile.server == "":
		return incomplete("there is the log of %s, and %s is missing", inStore.server, path)
	case inFile.server != inStore.server:
		return incomplete("%s is that of %s, and the log that of %s", path, inFile.server, inStore.server)
	case inFile.cluster != "" && inFile.cluster != inStore.cluster && !outlives(inStore.cluster, inFile.cluster):
		return incomplete("%s says cluster %s, and the log says %q", path, inFile.cluster, inStore.cluster)
	}
	if err := inStore.named(dir, name); err != nil {
		return nodeIdentity{}, err
	}
	if inFile != inStore {
		return inStore, inStore.keep(dir, store)
	}
	return inStore, nil
}

// keep writes the identity down. NB: to the store first, so that a file without
// its counterpart means that the store was lost.
func (id nodeIdentity) keep(dir string, store raft.StableStore) error {
	text := fmt.Appendf(nil, "%s\n%s\n", id.server, id.cluster)
	if err := store.Set(identityKey, text); err != nil {
		return err
	}
	return writeSynced(filepath.Join(dir, identityFile), text)
}

// parseIdentity reads what keep wrote; anything else is nobody.
func parseIdentity(text string) nodeIdentity {
	server, cluster, _ := strings.Cut(text, "\n")
	return nodeIdentity{raft.ServerID(server), strings.TrimSuffix(cluster, "\n")}
}

// readValue returns what the store has under a key, "" if nothing.
func readValue(store raft.StableStore, key []byte) (string, error) {
	v, err := store.Get(key)
	if err != nil && !isKeyNotFound(err) {
		return "", err
	}
	return string(v), nil
}

// whole reports ErrIncomplete if entries are missing between the newest snapshot
// and the log: a directory of snapshots that is not mounted, or was cleared.
func (s *Stores) whole() error {
	first, _, covered, err := logBounds(s.Log, s.Snapshots)
	if err != nil {
		return err
	}
	if first > covered+1 {
		return fmt.Errorf("%w: the log begins at entry %d, and the snapshot before it is gone; %s", ErrIncomplete, first, startOver)
	}
	return nil
}

// nodeName returns the node that a server is, or was: a node that lost its disk
// joins as a new server under the same name and certificate, and its id then
// has an incarnation after a slash.
func nodeName(id raft.ServerID) string {
	name, _, _ := strings.Cut(string(id), "/")
	return name
}
