package gossip

import (
	"bytes"
	"errors"
	"strings"
	"testing"

	"github.com/hashicorp/memberlist"
	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/testing/property"
)

func drawNodeInfo(t *rapid.T) NodeInfo {
	text := func(label string, most int) string {
		return rapid.StringN(0, -1, most).Draw(t, label)
	}
	return NodeInfo{
		Cluster: text("cluster", 60), ClusterID: text("cluster id", maxClusterID), Site: text("site", 40),
		RaftAddress: text("raft", 60), GRPCAddress: text("grpc", 60), HTTPAddress: text("http", 60), Version: text("version", 40),
		LogVersion: rapid.Uint32().Draw(t, "log version"), MemoryMiB: rapid.Uint32().Draw(t, "memory"),
		HasState: rapid.Bool().Draw(t, "state"), Removed: rapid.Bool().Draw(t, "removed"),
		Leaving: rapid.Bool().Draw(t, "leaving"), NeverVotes: rapid.Bool().Draw(t, "never votes"),
	}
}

func TestNodeInfoRoundTrip(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		n := drawNodeInfo(t)
		b := n.Encode()
		if n.checkSize() == nil && len(b) > memberlist.MetaMaxSize {
			t.Fatalf("%d bytes, and fits", len(b))
		}
		later := append(b, "fields of a later version"...)
		for _, in := range [][]byte{b, later} {
			if got, err := DecodeNodeInfo(in); got != n || err != nil {
				t.Fatalf("decoded %+v, %v, want %+v", got, err, n)
			}
		}
		cut := rapid.IntRange(0, len(b)-1).Draw(t, "cut")
		if got, err := DecodeNodeInfo(b[:cut]); !errors.Is(err, errNodeInfo) || got != (NodeInfo{}) {
			t.Fatalf("decoded %d of %d bytes: %+v, %v", cut, len(b), got, err)
		}
	})
}

func TestNodeInfoOtherVersion(t *testing.T) {
	n := NodeInfo{Cluster: "c"}
	b := n.Encode()
	b[0]++
	if _, err := DecodeNodeInfo(b); !errors.Is(err, errNodeInfo) || !strings.Contains(err.Error(), "version 2") {
		t.Errorf("decode = %v", err)
	}
}

// The size check must leave room for the cluster id, which becomes known only while the node is
// running.
func TestNodeInfoFits(t *testing.T) {
	n := NodeInfo{Cluster: "c", RaftAddress: strings.Repeat("r", 400)}
	for n.checkSize() == nil {
		n.RaftAddress += "r"
	}
	if err := n.checkSize(); !strings.Contains(err.Error(), "raft address 4") {
		t.Errorf("fits() = %v, does not name the culprit", err)
	}
	n.RaftAddress = n.RaftAddress[1:]
	n.ClusterID = strings.Repeat("i", maxClusterID)
	n.LogVersion, n.MemoryMiB = 1<<32-1, 1<<32-1
	if got := len(n.Encode()); got > memberlist.MetaMaxSize || got < memberlist.MetaMaxSize-3 {
		t.Errorf("largest that fits has %d bytes of %d", got, memberlist.MetaMaxSize)
	}
}

func FuzzDecodeNodeInfo(f *testing.F) {
	n := NodeInfo{Cluster: "c", ClusterID: "i", RaftAddress: "127.0.0.1:7701", HasState: true}
	f.Add(n.Encode())
	f.Add([]byte{nodeInfoVersion, 0, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1})
	f.Fuzz(func(t *testing.T, b []byte) {
		n, err := DecodeNodeInfo(b)
		if err != nil {
			return
		}
		again, err := DecodeNodeInfo(n.Encode())
		if err != nil || again != n || !bytes.Equal(again.Encode(), n.Encode()) {
			t.Fatalf("%+v became %+v, %v", n, again, err)
		}
	})
}
