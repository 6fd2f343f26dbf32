package server_test

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/journal"
)

const journalPolicies = `policies:
  credits: {limit: 0, period: never, fallback: {limit: 50, period: day}}
  reports: {limit: 3000, period: month, journal: true}
  tokens: {limit: 200, period: month, journal: true, then: credits}
`

func parseJournal(t *testing.T, lines []string) []journal.Line {
	t.Helper()
	all := make([]journal.Line, len(lines))
	for i, line := range lines {
		if err := json.Unmarshal([]byte(line), &all[i]); err != nil {
			t.Fatalf("%q: %v", line, err)
		}
	}
	return all
}

// describeJournal returns the kind, the policy, the amount and the caller of each line about a key.
func describeJournal(t *testing.T, c *testcluster.Cluster) (all []string) {
	t.Helper()
	for _, l := range parseJournal(t, c.Journal()) {
		if l.Change != nil {
			all = append(all, strings.TrimSpace(fmt.Sprintf("%s %s %d %s", l.Kind, l.Policy, l.Amount, l.Caller)))
		}
	}
	return all
}

func TestJournalNamesCallers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		c := testcluster.NewCluster(outer, journalPolicies, testcluster.WithNodes(3), testcluster.WithJournal(), withSupportTokens(outer))
		t := newKeysAPITest(outer, c)
		t.must(t.keys.TopUpKey(t.asSupport("helpdesk"), &tkcoordv1.TopUpKeyRequest{
			Policy: "credits", Key: "ann", Amount: 100, Reference: rand.Text(),
		}))
		t.must(t.limiter.Check(t.asSupport("shop"), &throttlekitv1.CheckRequest{Policy: "credits", Key: "ann"}))
		r, err := c.NewEdge().Limiter("credits").Reserve(t.asSupport("web"), "ann", 30, edge.ReserveOptions{})
		t.must(r, err)
		t.must(nil, r.Settle(t.asSupport("web"), 10))
		want := []string{"topup credits 100 helpdesk", "charge credits -1 shop", "reserve credits -30 web", "settle credits 20 web"}
		if got := describeJournal(outer, c); !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}

func TestRegionJournalsItsFallbacks(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, journalPolicies, testcluster.WithJournal())
		eu := root.NewRegion("eu", testcluster.WithJournal())
		e := eu.NewEdge()
		e.Limiter("reports").Allow(t.Context(), "ann", 2)
		eu.PartitionFromParent()
		time.Sleep(time.Minute)
		e.Limiter("credits").Allow(t.Context(), "ann", 7)
		atRoot, inRegion := describeJournal(t, root), describeJournal(t, eu)
		if len(atRoot) != 1 || !strings.HasPrefix(atRoot[0], "charge reports -2") {
			t.Errorf("the root has the lines %q", atRoot)
		}
		if !slices.Equal(inRegion, []string{"charge credits@fallback -7"}) {
			t.Errorf("the region has the lines %q", inRegion)
		}
	})
}

func TestNodeReportsAMissingJournal(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, "policies: {credits: {limit: 0, period: never}}")
		n := c.Nodes[0]
		isMissing := func() bool { return n.Server().Services().Health().Has(health.JournalMissing) }
		if isMissing() {
			t.Error("a balance needs a journal")
		}
		c.ApplyPolicies(journalPolicies)
		if !isMissing() {
			t.Error("a policy with journal: true needs no journal")
		}
		n.Restart(func(cfg *server.Config) { cfg.Journal.Stream = io.Discard })
		if isMissing() {
			t.Error("the node's journal is ignored")
		}
	})
}

// A failingStream refuses all writes while isFull is true.
type failingStream struct{ isFull atomic.Bool }

func (s *failingStream) Write(b []byte) (int, error) {
	if s.isFull.Load() {
		return 0, syscall.ENOSPC
	}
	return len(b), nil
}

func TestGapIsAConditionUnlessOtherNodesCoverIt(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		streams := map[string]*failingStream{"n1": {}, "n2": {}, "n3": {}}
		c := testcluster.NewCluster(t, journalPolicies, testcluster.WithNodes(3), testcluster.WithServerConfig(func(cfg *server.Config) {
			cfg.Journal = journal.Config{Stream: streams[cfg.Node.ID], QueueBytes: 1}
		}))
		wantReports := func(when, want string) {
			t.Helper()
			var got []string
			for _, n := range c.Nodes {
				if n.Server().Services().Health().Has(health.JournalGap) {
					got = append(got, n.Name)
				}
			}
			if strings.Join(got, " ") != want {
				t.Errorf("%s: the nodes %q report a gap, want %q", when, got, want)
			}
		}
		keys := newKeysAPITest(t, c)
		overflow := func(names ...string) {
			for _, isFull := range []bool{true, false} {
				for _, name := range names {
					streams[name].isFull.Store(isFull)
				}
				for range 5 {
					keys.must(keys.keys.TopUpKey(t.Context(), &tkcoordv1.TopUpKeyRequest{
						Policy: "credits", Key: "ann", Amount: 1, Reference: rand.Text(),
					}))
					time.Sleep(2 * time.Second)
				}
			}
		}
		overflow("n1", "n2")
		wantReports("one node has the lines", "")
		overflow("n1", "n2", "n3")
		wantReports("no node has the lines", "n1 n2 n3")
		c.Nodes[0].Restart(func(*server.Config) {})
		admin := tkcoordv1.NewAdminClient(c.Nodes[1].Conn())
		listed, err := admin.AcceptJournalGaps(t.Context(), &tkcoordv1.AcceptJournalGapsRequest{})
		keys.must(listed, err)
		keys.must(admin.AcceptJournalGaps(t.Context(), &tkcoordv1.AcceptJournalGapsRequest{Gaps: listed.Open}))
		time.Sleep(time.Minute)
		wantReports("one node has accepted the gap", "n1 n3")
		c.Nodes[1].Restart(func(cfg *server.Config) { cfg.Journal = journal.Config{} })
		wantReports("a journal has stopped", "n1 n2 n3")
	})
}
