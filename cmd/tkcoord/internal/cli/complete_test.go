package cli

import (
	"strings"
	"testing"
	"time"
)

// Shell completion offers the names of policies and nodes, even without a leader. If the cluster is
// unreachable, it offers nothing and prints no error.
func TestComplete(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 2).withPolicies(twoPolicies)
	c.set(func() { c.leader = -1 })
	for _, tt := range []struct{ line, want string }{
		{"policy get", "api exports"},
		{"policy delete api", "exports"},
		{"check", "api exports"},
		{"check api", ""},
		{"operator member remove", "n1 n2"},
		{"operator member transfer", "n1 n2"},
		{"operator member safe n1", ""},
	} {
		for at, want := range map[string]string{c.nodes[1].addr: tt.want, refusing(t): ""} {
			args := append([]string{"__complete"}, strings.Fields(tt.line)...)
			var r result
			var got string
			// On a busy machine, completion may time out and then offers nothing. Connecting gets
			// half of its time.
			within(t, tt.line+" is completed in time", func() bool {
				begin := time.Now()
				r = tkcoord(t, append(args, "--addr", at, "")...)
				names, _, _ := strings.Cut(r.stdout, ":4\n") // :4 disables file completion
				got = strings.Join(strings.Fields(names), " ")
				return got != "" || time.Since(begin) < completionTimeout/2
			})
			if got != want || r.code != exitDone {
				t.Errorf("%s at %s: got %q, want %q; exit code %d", tt.line, at, got, want, r.code)
			}
		}
	}
}
