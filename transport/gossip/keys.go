package gossip

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/memberlist"
)

// newKeyring returns a keyring whose primary key is keys[0], or nil if there are no keys.
func newKeyring(keys [][]byte) (*memberlist.Keyring, error) {
	if len(keys) == 0 {
		return nil, nil
	}
	ring, err := memberlist.NewKeyring(keys, keys[0])
	if err != nil {
		return nil, fmt.Errorf("gossip keys: %w", err)
	}
	return ring, nil
}

// watchKeys applies changes of Config.SecretKeys until ctx ends. Gossip that started without a key
// stays unencrypted.
func (g *Gossip) watchKeys(ctx context.Context) {
	if g.ring == nil {
		return
	}
	t := time.NewTicker(time.Second)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-t.C:
			g.changeKeys(g.cfg.SecretKeys())
		}
	}
}

// changeKeys replaces the keys in the keyring. The first key encrypts from now on. An empty list is
// ignored.
func (g *Gossip) changeKeys(keys [][]byte) {
	before := g.ring.GetKeys() // the first is the primary key
	if len(keys) == 0 || slices.EqualFunc(keys, before, bytes.Equal) {
		return
	}
	for _, k := range keys {
		if err := g.ring.AddKey(k); err != nil {
			g.log.Warn("keeping the gossip keys in use", "err", err)
			return
		}
	}
	err := g.ring.UseKey(keys[0])
	for _, k := range before {
		if err == nil && !slices.ContainsFunc(keys, func(x []byte) bool { return bytes.Equal(x, k) }) {
			err = g.ring.RemoveKey(k)
		}
	}
	if err != nil {
		g.log.Warn("gossip keys changed in part", "err", err)
		return
	}
	if !bytes.Equal(before[0], keys[0]) || len(before) != len(keys) {
		g.log.Info("gossip keys changed", "accepted", len(keys))
	}
}

// KeyFingerprints returns a short hash of each key in use, the primary key first. The hashes show
// whether two nodes have the same keys, without revealing the keys.
func (g *Gossip) KeyFingerprints() (all []string) {
	if g.ring == nil {
		return nil
	}
	for _, key := range g.ring.GetKeys() {
		sum := sha256.Sum256(append([]byte("tkcoord gossip key "), key...))
		all = append(all, hex.EncodeToString(sum[:4]))
	}
	return all
}
