package server_test

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// A caller that changes more keys than the audit log holds displaces only its own records.
func TestKeyChangesDoNotFlushTheAuditLog(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(outer *testing.T) {
		t := newKeysAPITest(outer, testcluster.NewCluster(outer, keysAPIPolicies, withSupportTokens(outer)))
		reset := &tkcoordv1.ResetKeyRequest{Policy: "login", Key: "ann"}
		t.must(t.keys.ResetKey(t.asSupport("helpdesk"), reset))
		admin := tkcoordv1.NewAdminClient(t.cluster.Conn())
		t.must(admin.ApplyPolicies(t.Context(), &tkcoordv1.ApplyPoliciesRequest{Delete: []string{"api"}}))
		const senders = 50
		var flood sync.WaitGroup
		for range senders {
			flood.Go(func() {
				for range fsm.DefaultSettings().MaxAudits / senders {
					if _, err := t.keys.ResetKey(t.asSupport("script"), reset); err != nil {
						t.Error(err)
						return
					}
				}
			})
		}
		flood.Wait()
		res, err := admin.GetAudit(t.Context(), &tkcoordv1.GetAuditRequest{})
		t.must(res, err)
		var got []string
		for _, r := range res.Records {
			got = append(got, r.Caller+" "+r.Action)
		}
		want := []string{"helpdesk key reset", " policy apply", "script key reset"}
		got = slices.Compact(got)
		if !slices.Equal(got, want) || res.Dropped != 1 {
			t.Errorf("the log has %q and has dropped %d records, want %q and 1", got, res.Dropped, want)
		}
		if n := uint64(len(res.Records)); n < 1000 || n != res.NextAfter-res.Dropped {
			t.Errorf("the first page has %d records, and ends at number %d", n, res.NextAfter)
		}
	})
}

// The log of a node keeps audit records for longer than the cluster does, so it must have every change of a batch.
func TestBatchIsLoggedInShortLines(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "log")
		file, err := os.Create(path)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { file.Close() })
		c := testcluster.NewCluster(t, strangersPolicies, testcluster.WithLogger(slog.New(slog.NewTextHandler(file, nil))))
		req := &tkcoordv1.SetKeysRequest{Policy: "api"}
		for i := range fsm.MaxKeyChanges {
			req.Changes = append(req.Changes, limitChange(fmt.Sprint("batched-", i), 5))
		}
		if _, err := tkcoordv1.NewKeysClient(c.Conn()).SetKeys(t.Context(), req); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		text, err := os.ReadFile(path)
		if n := strings.Count(string(text), "batched-"); err != nil || n != fsm.MaxKeyChanges {
			t.Errorf("the log names %d keys, %v", n, err)
		}
		for line := range strings.Lines(string(text)) {
			if len(line) > 16<<10 {
				t.Errorf("a line has %d bytes", len(line))
			}
		}
	})
}
