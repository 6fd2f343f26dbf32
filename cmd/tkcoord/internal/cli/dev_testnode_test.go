package cli

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
)

// A devChild is a process of tkcoord dev that is ready, and that reads commands from its standard input.
type devChild struct {
	*testing.T
	addr   string
	stdin  io.Writer
	stdout *bufio.Scanner
}

func startDevChild(t *testing.T, policies string, flags ...string) *devChild {
	args := append([]string{"dev", "--base-port=0", "--policies", fileOf(t, "policies.yaml", policies)}, flags...)
	cmd := exec.Command(os.Args[0], args...)
	cmd.Env = append(os.Environ(), asProgram+"=1", "TMPDIR="+t.TempDir())
	stdin, stdinErr := cmd.StdinPipe()
	stdout, stdoutErr := cmd.StdoutPipe()
	if err := errors.Join(stdinErr, stdoutErr, cmd.Start()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := errors.Join(stdin.Close(), cmd.Wait()); err != nil {
			t.Errorf("the node ended with %v", err)
		}
	})
	n := &devChild{T: t, stdin: stdin, stdout: bufio.NewScanner(stdout)}
	for n.stdout.Scan() {
		if ready := regexp.MustCompile(`^ready ([^,;]+)`).FindStringSubmatch(n.stdout.Text()); ready != nil {
			n.addr = ready[1]
			return n
		}
	}
	t.Fatal("the node did not start")
	return nil
}

// send returns the answer to a line.
func (n *devChild) send(line string) string {
	fmt.Fprintln(n.stdin, line)
	n.stdout.Scan()
	return n.stdout.Text()
}

func (n *devChild) advance(by time.Duration) time.Time {
	n.Helper()
	answer := n.send(fmt.Sprint("advance ", by.Milliseconds()))
	now, err := strconv.ParseInt(strings.TrimPrefix(answer, "advanced "), 10, 64)
	if err != nil {
		n.Fatalf("the answer is %q", answer)
	}
	return time.UnixMilli(now)
}

// as runs a command with the token of a caller.
func (n *devChild) as(caller string, args ...string) result {
	token := fileOf(n.T, "token", caller+testTokenSuffix)
	return tkcoord(n.T, append(args, "--addr", n.addr, "--token-file", token, "--timeout", testTimeout.String())...)
}

func TestTestNodeMovesItsClock(t *testing.T) {
	t.Parallel()
	windowEnd := time.Now().Add(25 * time.Second)
	n := startDevChild(t, fmt.Sprintf(`version: 2
policies:
  reports: {limit: 1, period: month, plans: {pro: {limit: 2}}}
  soon: {limit: 1, period: 1h, anchor: %d}
  busy: {limit: 1000000, period: 1h, leasing: {batch: 1000}}
`, windowEnd.UnixMilli()%3_600_000), "--test-node")
	start := n.advance(0)
	if start.UnixMilli() < windowEnd.UnixMilli() || time.Until(start) > time.Minute {
		t.Errorf("the node starts at %v, want a time just after the end of the window at %v", start, windowEnd)
	}
	n.as("app", "key", "set", "reports", "ann", "--plan", "pro").wants(t, exitFailed, `.*needs the role .*support.*\n`)
	n.as("billing", "key", "set", "reports", "ann", "--plan", "pro", "--expires", "14d").wants(t, exitDone, "")
	n.as("app", "check", "reports", "ann", "--cost", "2").wants(t, exitDone, "")
	n.as("app", "check", "reports", "ann").wants(t, exitNo, "")
	n.as("app", "check", "busy", "ann").wants(t, exitDone, "")

	const step = 400 * 24 * time.Hour
	if moved := n.advance(step).Sub(start); moved < step || moved > step+time.Hour {
		t.Errorf("the clock has moved by %v", moved)
	}
	n.as("app", "check", "reports", "ann").wantOutput(t, `yes 1 0 `)
	n.as("operator", "key", "get", "busy", "ann").wantOutput(t, `used 0 remaining 1000000`)
	for line, want := range map[string]string{
		"advance -1": "refused got", "advance 1.5": "refused got", "advance 1800000000000": "refused got", "stop": "refused the only",
	} {
		if answer := n.send(line); !strings.HasPrefix(answer, want) {
			t.Errorf("%s: the answer is %q", line, answer)
		}
	}

	cfg := edge.Config{Addresses: []string{n.addr}, Token: "app" + testTokenSuffix, UnavailableAfter: testTimeout}
	e, err := edge.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	defer e.Close()
	within(t, "the node refuses to move its clock under a lease", func() bool {
		for range 100 {
			e.Limiter("busy").Allow(t.Context(), "bob", 1)
		}
		return strings.HasPrefix(n.send("advance 1"), `refused credits of policy "busy" are leased`)
	})
}

func TestOnlyATestNodeMovesItsClock(t *testing.T) {
	t.Parallel()
	n := startDevChild(t, dailyLimits("api 1"), "--nodes=1", "--until-eof")
	if answer := n.send("advance 1"); !strings.Contains(answer, "refused only") {
		t.Errorf("the answer is %q", answer)
	}
	for _, flags := range []string{"--nodes 3", "--regions eu", "--demo", "--data dir"} {
		tkcoord(t, append([]string{"dev", "--test-node"}, strings.Fields(flags)...)...).wants(t, exitUsage, `(?s).*it runs one new node.*`)
	}
}

func TestNoLongWindowEndsSoonAfterTheStart(outer *testing.T) {
	f, err := policy.Parse("test", []byte(`version: 2
policies:
  second: {limit: 1, period: 1s, windows: {minute: {limit: 1, period: 1m}}}
  odd: {limit: 1, period: 70s, anchor: 13000}
  shared: {limit: 1, period: 97s, fairShare: true}
  month: {limit: 1, period: month, timezone: Asia/Kathmandu}
  balance: {limit: 0, period: never}
  rate: {strategy: gcra, limit: 1, period: 1h}
`))
	if err != nil {
		outer.Fatal(err)
	}
	property.Check(outer, func(t *rapid.T) {
		now := clock.Millis(1_800_000_000_000 + rapid.Int64Range(0, 1e10).Draw(t, "now"))
		start := findQuietStart(f.Policies, now)
		for _, w := range [][2]clock.Millis{{60_000, 0}, {70_000, 13_000}, {97_000, 0}} {
			if left := w[0] - (start-w[1])%w[0]; left <= 30_000 || start < now || start > now+600_000 {
				t.Fatalf("the node starts %d ms late, and a window of %d ms then ends after %d ms", start-now, w[0], left)
			}
		}
		if start := findQuietStart(f.Policies[:1], now); start != now {
			t.Fatalf("without any window, the node starts %d ms late", start-now)
		}
	})
}
