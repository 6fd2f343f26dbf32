package cli

import (
	"cmp"
	"fmt"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// lookUpKey prints a key under all policies. If some of them cannot be read, it prints the others and fails.
func (s *keySession) lookUpKey(key string) error {
	req, all := &tkcoordv1.LookUpKeyRequest{Key: s.sentKey(key), Shortened: s.shortened}, &tkcoordv1.LookUpKeyResponse{}
	for hasMore := true; hasMore; hasMore = req.PageToken != "" {
		page, err := callKeys(s, retrySafe, req, tkcoordv1.KeysClient.LookUpKey)
		if err != nil {
			return err
		}
		all.Statuses, all.Unread = append(all.Statuses, page.Statuses...), append(all.Unread, page.Unread...)
		req.PageToken = page.NextPageToken
	}
	if err := s.showLookup(key, jsonv1.KeyLookupOf(all)); err != nil || len(all.Unread) == 0 {
		return err
	}
	return fmt.Errorf("%d of the policies could not be read, such as %q: %s", len(all.Unread), all.Unread[0].Policy, all.Unread[0].Error)
}

func (s *keySession) showLookup(key string, report jsonv1.KeyLookup) error {
	if s.opts.output == formatJSON {
		return writeJSON(s.stdout, report)
	}
	var t table
	t.row("POLICY", "KNOWN", "PLAN", "LIMIT", "USED", "REMAINING", "NOW")
	isKnown := false
	for i := range report.Statuses {
		r, known := (*keyText)(&report.Statuses[i]), "no"
		if r.Known {
			known, isKnown = "yes", true
		}
		t.row(r.Policy, known, cmp.Or(valueOf(r.planRecord().Plan), "-"), r.limitText(), r.usedText(), r.remainingText(), r.verdict())
		for j := range r.Windows {
			w := (*keyText)(&r.Windows[j])
			t.row("  window "+w.Window, "", "", w.limitText(), w.countedText(), w.remainingText(), w.verdict())
		}
	}
	if err := t.write(s.stdout); err != nil || isKnown {
		return err
	}
	return s.print("\nNone of these policies knows the key %q.\n", key)
}
