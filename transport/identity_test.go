package transport

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/store"
)

// A node's identity is stored in its data directory and in its store. Whichever part is lost, the
// node never starts with its old server id but without its old log.
func TestIdentityIsLostAsAWhole(t *testing.T) {
	for _, tt := range []struct {
		name     string
		lose     func(dir string, stable *raft.InmemStore) *raft.InmemStore
		hasState bool
		as       string // name that the node is started with
		want     string // substring of the error; "" for none
		newID    bool
	}{
		{name: "nothing", hasState: true},
		{name: "nothing, and no cluster was formed"},
		{name: "everything", newID: true, lose: func(dir string, _ *raft.InmemStore) *raft.InmemStore {
			os.Remove(filepath.Join(dir, identityFile))
			return raft.NewInmemStore()
		}},
		{name: "the log", want: "the log is gone", lose: func(string, *raft.InmemStore) *raft.InmemStore { return raft.NewInmemStore() }},
		{name: "the file", hasState: true, want: "identity is missing", lose: func(dir string, s *raft.InmemStore) *raft.InmemStore {
			os.Remove(filepath.Join(dir, identityFile))
			return s
		}},
		{name: "the file, before anything was stored", lose: func(dir string, s *raft.InmemStore) *raft.InmemStore {
			os.Remove(filepath.Join(dir, identityFile))
			return s
		}},
		{name: "the file and the log, not the snapshots", hasState: true, want: "the log is gone",
			lose: func(dir string, _ *raft.InmemStore) *raft.InmemStore {
				os.Remove(filepath.Join(dir, identityFile))
				return raft.NewInmemStore()
			}},
		{name: "the log, for that of another node", hasState: true, want: "but the log to a/",
			lose: func(string, *raft.InmemStore) *raft.InmemStore {
				s := raft.NewInmemStore()
				if _, err := openIdentity(t.TempDir(), "a", s, false); err != nil {
					t.Fatal(err)
				}
				return s
			}},
		{name: "its name", hasState: true, as: "b", want: `belongs to node "a"`},
	} {
		t.Run(tt.name, func(t *testing.T) {
			dir, stable := t.TempDir(), raft.NewInmemStore()
			first, err := openIdentity(dir, "a", stable, false)
			if err != nil || ident.NodeName(first.server) != "a" {
				t.Fatalf("openIdentity = %+v, %v", first, err)
			}
			if tt.lose != nil {
				stable = tt.lose(dir, stable)
			}
			name := "a"
			if tt.as != "" {
				name = tt.as
			}
			got, err := openIdentity(dir, name, stable, tt.hasState)
			if tt.want != "" {
				if err == nil || !strings.Contains(err.Error(), tt.want) || tt.as == "" && !errors.Is(err, store.ErrIncomplete) {
					t.Errorf("openIdentity = %+v, %v; want an error with %q", got, err, tt.want)
				}
				return
			}
			if err != nil || (got == first) == tt.newID {
				t.Errorf("openIdentity = %+v, %v; before it was %+v", got, err, first)
			}
			if again, err := openIdentity(dir, name, stable, tt.hasState); again != got || err != nil {
				t.Errorf("and then %+v, %v; want the same again", again, err)
			}
		})
	}
}

// A node that crashes while it records a recovery of its cluster must start again, because it may
// be the only one with the data. A node whose log has an earlier generation than its identity file
// must not start.
func TestIdentityAfterRecovery(t *testing.T) {
	for _, tt := range []struct {
		file, store string
		want        error
	}{{"c", "c+5", nil}, {"c+4", "c+5", nil}, {"c+5", "c", store.ErrIncomplete}, {"c", "d+5", store.ErrIncomplete}} {
		dir, stable := t.TempDir(), raft.NewInmemStore()
		if err := (nodeIdentity{"a/1", tt.file}).save(dir, stable); err != nil {
			t.Fatal(err)
		}
		if err := stable.Set(identityKey, []byte("a/1\n"+tt.store+"\n")); err != nil {
			t.Fatal(err)
		}
		if got, err := openIdentity(dir, "a", stable, true); !errors.Is(err, tt.want) || err == nil && got.cluster != tt.store {
			t.Errorf("%s in the file and %s in the store: %+v, %v; want %v", tt.file, tt.store, got, err, tt.want)
		}
	}
}
