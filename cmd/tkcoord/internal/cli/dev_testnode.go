package cli

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/transport"
)

// A testMode has what tkcoord dev --test-node adds to a development cluster with one node: the tokens of a standalone node, and a clock
// that the test can move. The node takes no leases, because a window with leased credits outlasts a step of the clock.
type testMode struct {
	isOn bool
	// clockOffset is by how many ms the node's wall clock is ahead of the system's.
	clockOffset atomic.Int64
}

const (
	// testTokenSuffix follows the name of a caller in its token. The tokens are fixed, so that a test can put them into its configuration
	// before the node starts. The packages for Python and TypeScript have the same values.
	testTokenSuffix = "-token-for-tests"
	// No window with a length of minQuietWindow or more ends in the first quietStart ms of a test node. That is the 30 seconds which
	// docs/developers/testing.md promises, and some time for the test to learn that the node is ready.
	minQuietWindow, quietStart clock.Millis = 60_000, 32_000
	// maxAdvance bounds one step of the clock, so that a time in place of a duration is refused.
	maxAdvance clock.Millis = 10 * 366 * 24 * 3_600_000
)

// resolveTestNode fills in what --test-node implies, and reports the flags that contradict it.
func (o *devOptions) resolveTestNode(flags *pflag.FlagSet) error {
	if !o.test.isOn {
		return nil
	}
	isOneNode := (o.nodes == 1 || !flags.Changed("nodes")) && len(o.regions.names) == 0
	o.nodes, o.untilEOF = 1, true
	if !isOneNode || o.demo.on || o.data != "" {
		return errors.New("--test-node: it runs one new node, so it excludes further --nodes, --regions, --demo and --data")
	}
	return nil
}

// setTokens gives a test node its tokens.
func (t *testMode) setTokens(o *accessOptions) {
	for _, token := range o.tokens() {
		token.text = token.caller.Name + testTokenSuffix
	}
}

// configure makes a node follow the test's clock, and decide each request in its log.
func (t *testMode) configure(c *server.Config) {
	c.TakesNoLeases = true
	c.Node.Clocks.Wall = func() clock.Millis { return clock.Millis(time.Now().UnixMilli() + t.clockOffset.Load()) }
}

// advance moves the clocks of the node forward by the given ms, and returns the new time in Unix ms.
func (t *testMode) advance(ctx context.Context, n *transport.Node, by clock.Millis) (clock.Millis, error) {
	var policies []fsm.PolicyStatus
	n.Replica().Query(func(m *fsm.Machine) { _, policies = m.Policies() })
	for i := range policies {
		if p := &policies[i]; by > 0 && p.Counters.LiveOutstanding > p.Counters.LiveUsed+p.Counters.LiveAssumed {
			return 0, fmt.Errorf("credits of policy %q are leased, and their window would outlast the step: close the edges first", p.Name)
		}
	}
	return n.AdvanceClock(ctx, by, func() { t.clockOffset.Add(int64(by)) })
}

// skipWindowEnds moves the clock of a node that is ready, so that no long window of the policies ends soon.
func (t *testMode) skipWindowEnds(ctx context.Context, n *transport.Node, policies []policy.Policy) error {
	now := n.ClusterTime()
	_, err := t.advance(ctx, n, findQuietStart(policies, now)-now)
	return err
}

// findQuietStart returns the first instant from now on after which no window of minQuietWindow or more ends for quietStart ms. If the
// anchors of the policies leave no such gap among their next ends, it returns the start of the longest gap.
func findQuietStart(policies []policy.Policy, now clock.Millis) clock.Millis {
	var cadences []escrow.Cadence
	for i := range policies {
		for _, p := range append(policies[i].WindowPolicies(), policies[i]) {
			isShort := p.Cadence.Kind == escrow.Fixed && p.Cadence.Period < minQuietWindow
			if p.HasFixedWindows() && !isShort {
				cadences = append(cadences, p.Cadence)
			}
		}
	}
	const maxGaps = 100
	best, longest := now, clock.Millis(0)
	for start, gaps := now, 0; longest < quietStart && gaps < maxGaps; gaps++ {
		end := start + quietStart
		for _, c := range cadences {
			end = min(end, c.At(start).End)
		}
		if end-start > longest {
			best, longest = start, end-start
		}
		start = end
	}
	return best
}

// A lineReader delivers the lines of standard input to a development cluster.
type lineReader chan string

// readUntilEOF sends each line of in to r, and returns at the end of in or of ctx. An error also ends the input.
func (r lineReader) readUntilEOF(ctx context.Context, in io.Reader) {
	for lines := bufio.NewScanner(in); lines.Scan(); {
		select {
		case r <- lines.Text():
		case <-ctx.Done():
			return
		}
	}
}

// answerLines prints the answer to each line of standard input until ctx ends. c must be ready.
func (o *devOptions) answerLines(ctx context.Context, c *devCluster, stdout io.Writer) {
	for {
		select {
		case line := <-o.input:
			fmt.Fprintln(stdout, o.test.answer(ctx, c, line))
		case <-ctx.Done():
			return
		}
	}
}

// answer executes a line of standard input, and returns the line to print: "advanced" and the new time in Unix ms, or "refused" and
// the reason.
func (t *testMode) answer(ctx context.Context, c *devCluster, line string) string {
	text, isAdvance := strings.CutPrefix(strings.TrimSpace(line), "advance ")
	by, err := strconv.ParseInt(text, 10, 64)
	switch {
	case !isAdvance:
		return "refused the only command is: advance MILLISECONDS"
	case !t.isOn:
		return "refused only tkcoord dev --test-node can move its clock"
	case err != nil || by < 0 || clock.Millis(by) > maxAdvance:
		return fmt.Sprintf("refused got %.40q, want a whole number of milliseconds from 0 to ten years", text)
	}
	now, err := t.advance(ctx, c.members[0].node(), clock.Millis(by))
	if err != nil {
		return "refused " + oneLine(err.Error())
	}
	return fmt.Sprint("advanced ", int64(now))
}
