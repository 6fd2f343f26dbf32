package ident

import (
	"testing"

	"github.com/hashicorp/raft"
)

func TestClusterRoundTrip(t *testing.T) {
	for generation, want := range map[uint64]string{1: "c0ffee", 2: "c0ffee+2"} {
		identity := Cluster("c0ffee", generation)
		id, got := SplitCluster(identity)
		if identity != want || id != "c0ffee" || got != generation {
			t.Errorf("Cluster(c0ffee, %d) = %q, which splits into %q and %d; want %q", generation, identity, id, got, want)
		}
	}
}

func TestSupersedes(t *testing.T) {
	for _, tt := range []struct {
		a, b string
		want bool
	}{
		{"c+5", "c", true},
		{"c+10", "c+9", true},
		{"c+5", "c+5", false},
		{"c", "c+5", false},
		{"d+5", "c", false},
		{"c+5", "", false},
		{"+5", "", false},
	} {
		if got := Supersedes(tt.a, tt.b); got != tt.want {
			t.Errorf("Supersedes(%q, %q) = %v, want %v", tt.a, tt.b, got, tt.want)
		}
	}
}

func TestReplacement(t *testing.T) {
	if id, ok := Replacement(raft.Server{ID: "a/1", Address: ReplacedAddress("a/2")}); !ok || id != "a/2" {
		t.Errorf("Replacement of a replaced server = %q, %v; want a/2, true", id, ok)
	}
	if _, ok := Replacement(raft.Server{ID: "a/1", Address: "127.0.0.1:7701"}); ok {
		t.Error("Replacement reports that a server with an ordinary address was replaced")
	}
}
