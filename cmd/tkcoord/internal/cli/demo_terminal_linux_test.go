//go:build slow

package cli

import (
	"os"
	"os/exec"
	"strings"
	"testing"
)

// The real program shows its whole screen even in a terminal of 80x24, the size that it assumes for a new pseudoterminal.
// Ctrl-C ends it with a summary.
//
// The test is not parallel, because its six nodes and six edges and the clusters of other tests would starve each other.
func TestDemoInATerminal(t *testing.T) {
	cmd := exec.Command(os.Args[0], "dev", "--base-port=0", "--regions=us,eu,ap", "--demo", "--kill-leader=4s")
	cmd.Env = append(os.Environ(), asProgram+"=1", "TMPDIR="+t.TempDir())
	p := startOnPty(t, cmd)
	for _, text := range []string{"Active fault", ": the root's leader", "Counted by"} {
		p.says(t, text)
	}
	p.types(t, "\x03")
	p.exits(t, exitDone)
	p.says(t, "stopping")
	out := p.out.String()
	lastScreen := strings.ReplaceAll(out[strings.LastIndex(out, "\x1b[H"):], "\x1b[K\r", "")
	for _, want := range []string{
		"6 edges (clients) in 3 regions", "\nActive fault at second ", " LOCAL DENIED UNAVAILABLE", "\n  region ap ",
		"\n  bronze, weight 1 ", "\nConcurrency limit ", demoLegend, "Ctrl-C stops the demo.\n", "\nNo limit was exceeded.",
	} {
		if !strings.Contains(lastScreen, want) {
			t.Errorf("the last screen lacks %q:\n%s", want, lastScreen)
		}
	}
}
