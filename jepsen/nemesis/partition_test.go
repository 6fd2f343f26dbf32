package nemesis

import (
	"fmt"
	"slices"
	"testing"
)

func someNames(n int) []string {
	out := make([]string, n)
	for i := range out {
		out[i] = fmt.Sprintf("n%d", i+1)
	}
	return out
}

// receivesFrom returns the nodes from which a node receives messages under a grudge, itself among them.
func receivesFrom(g grudge, nodes []string, node string) []string {
	return slices.DeleteFunc(slices.Clone(nodes), func(from string) bool { return g[from][node] })
}

func TestRing(t *testing.T) {
	for n := 3; n <= 9; n++ {
		nodes := someNames(n)
		g := ring(nodes)
		seen := make(map[string]string)
		for _, node := range nodes {
			senders := receivesFrom(g, nodes, node)
			if len(senders) != n/2+1 || !slices.Contains(senders, node) {
				t.Errorf("%d nodes: %s receives from %v, want a majority and itself", n, node, senders)
			}
			key := fmt.Sprint(senders)
			if other := seen[key]; other != "" {
				t.Errorf("%d nodes: %s and %s receive from the same majority", n, node, other)
			}
			seen[key] = node
		}
	}
}

func TestBridge(t *testing.T) {
	for n := 3; n <= 9; n++ {
		nodes := someNames(n)
		g := bridge(nodes)
		for _, node := range nodes {
			senders := receivesFrom(g, nodes, node)
			if node == nodes[0] && len(senders) != n {
				t.Errorf("%d nodes: the bridge receives from %v, want all", n, senders)
			}
			if node != nodes[0] && (len(senders) == n || !slices.Contains(senders, nodes[0])) {
				t.Errorf("%d nodes: %s receives from %v, want the bridge and its own half", n, node, senders)
			}
		}
	}
}

func TestGrudges(t *testing.T) {
	want := map[string]string{
		"one":    "n1|n2 n1|n3 n1|n4 n1|n5",
		"halves": "n1|n4 n1|n5 n2|n4 n2|n5 n3|n4 n3|n5",
		"ring":   "n1|n3 n1|n4 n2|n4 n2|n5 n3|n5",
		"bridge": "n2|n4 n2|n5 n3|n4 n3|n5",
		"deaf":   "n2>n1 n3>n1 n4>n1 n5>n1",
		"mute":   "n1>n2 n1>n3 n1>n4 n1>n5",
	}
	for _, s := range splits() {
		if got := s.draw(someNames(5)).String(); got != want[s.name] {
			t.Errorf("%s cuts %s, want %s", s.name, got, want[s.name])
		}
	}
	if got, want := ring(someNames(3)).String(), "n1>n2 n2>n3 n3>n1"; got != want {
		t.Errorf("a ring of three cuts %s, want %s", got, want)
	}
}
