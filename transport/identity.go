package transport

import (
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/store"
)

// A nodeIdentity identifies a node: it holds the server id to which the node's log and vote belong,
// and the identity of that server's cluster.
//
// The identity is stored twice: in the stable store, next to the log and the vote, and in a file in
// the data directory. If a node lost its log but kept its server id, the other nodes would rely on
// entries that it no longer has, and acknowledged entries could be lost. So a node starts only if
// both copies agree, or as a new server if both are missing.
type nodeIdentity struct {
	server raft.ServerID // name/incarnation
	// cluster is the cluster identity (see package ident), or "" until the node learns it from the log.
	cluster string
}

// These are the names of entries in a node's data directory.
const (
	identityFile  = "identity"
	raftDirectory = "raft" // store.Config.Dir
)

var identityKey = []byte("tkcoord/identity")

// openDirectory creates a node's data directory if necessary, and fails if the directory belongs to
// a node with another name. Call it before opening the stores, because opening them blocks while
// another process has them open.
func openDirectory(dir, name string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	text, err := os.ReadFile(filepath.Join(dir, identityFile))
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return parseIdentity(string(text)).checkName(dir, name)
}

// checkName returns an error if id, which was read from dir, belongs to a node with another name.
func (id nodeIdentity) checkName(dir, name string) error {
	if got := ident.NodeName(id.server); id.server != "" && got != name {
		return fmt.Errorf("%s belongs to node %q, not to %q", dir, got, name)
	}
	return nil
}

// openIdentity returns the identity of the node with this name and data directory. If the directory
// and the store are both empty, it creates and saves a new server id. hasState is the result of
// raft.HasExistingState.
func openIdentity(dir, name string, stable raft.StableStore, hasState bool) (nodeIdentity, error) {
	path := filepath.Join(dir, identityFile)
	text, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nodeIdentity{}, err
	}
	kept, err := store.ReadValue(stable, identityKey)
	if err != nil {
		return nodeIdentity{}, err
	}
	inFile, inStore := parseIdentity(string(text)), parseIdentity(kept)
	incomplete := func(format string, args ...any) (nodeIdentity, error) {
		return nodeIdentity{}, fmt.Errorf("%s: %w: %s", dir, store.ErrIncomplete, fmt.Sprintf(format, args...))
	}
	switch {
	case inFile.server == "" && inStore.server == "" && !hasState:
		id := nodeIdentity{server: raft.ServerID(name + "/" + randomHex(4))}
		return id, id.save(dir, stable)
	case inFile.server == "" && !hasState: // the first start crashed between the two writes of save
	case inStore.server == "":
		return incomplete("it was in use, and the log is gone: is %s mounted?", filepath.Join(dir, "raft"))
	case inFile.server == "":
		return incomplete("there is the log of %s, and %s is missing", inStore.server, path)
	case inFile.server != inStore.server:
		return incomplete("%s belongs to %s, but the log to %s", path, inFile.server, inStore.server)
	case inFile.cluster != "" && inFile.cluster != inStore.cluster && !ident.Supersedes(inStore.cluster, inFile.cluster):
		return incomplete("%s says cluster %s, and the log says %q", path, inFile.cluster, inStore.cluster)
	}
	if err := inStore.checkName(dir, name); err != nil {
		return nodeIdentity{}, err
	}
	if inFile != inStore {
		return inStore, inStore.save(dir, stable)
	}
	return inStore, nil
}

// save writes the identity to the stable store and to the identity file. NB: the store is written
// first, so a file without a matching value in the store proves that the store was lost.
func (id nodeIdentity) save(dir string, stable raft.StableStore) error {
	text := fmt.Appendf(nil, "%s\n%s\n", id.server, id.cluster)
	if err := stable.Set(identityKey, text); err != nil {
		return err
	}
	return store.WriteFile(filepath.Join(dir, identityFile), text)
}

// parseIdentity parses the text that save wrote. Empty text yields the zero identity.
func parseIdentity(text string) nodeIdentity {
	server, cluster, _ := strings.Cut(text, "\n")
	return nodeIdentity{raft.ServerID(server), strings.TrimSuffix(cluster, "\n")}
}

// newClusterID returns a random id for a new cluster.
func newClusterID() string { return randomHex(16) }

func randomHex(n int) string {
	b := make([]byte, n)
	_, _ = rand.Read(b) // never fails
	return hex.EncodeToString(b)
}
