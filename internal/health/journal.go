package health

import (
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

func (d *derivation) addBackups() {
	switch {
	case d.IsRolledBack:
		d.add(RolledBack, "it neither writes nor prunes backups, because "+d.BackupProblem,
			"to continue from the backups, stop the cluster and restore them; to keep the present state, move the files out of "+
				"that directory; see A volume was rolled back in docs/operators/recovery.md")
	case d.BackupProblem != "":
		d.add(BackupFailed, "its backups are not up to date: "+d.BackupProblem,
			"repair the directory of --backup-dir, or free some space; the node tries again")
	}
}

func (d *derivation) addJournal() {
	if d.UnjournaledPolicy != "" {
		d.add(JournalMissing, "policy "+d.UnjournaledPolicy+" has `journal: true`, but the node writes no journal",
			"restart the node with --journal FILE; see docs/operators/journal.md")
	}
	if d.JournalProblem != "" {
		d.add(JournalFailed, "it cannot write its journal: "+d.JournalProblem,
			"repair the file of --journal, which needs no restart; the node keeps the lines until its queue is full")
	}
	if len(d.JournalGaps) == 0 {
		return
	}
	const accept = "tkcoord operator accept-gaps"
	summary := "its journal may lack " + DescribeJournalGaps(d.JournalGaps)
	switch first, last := spanOfGaps(d.JournalGaps); {
	case last == "":
		d.add(JournalGap, summary, "restart the node with --journal FILE; if the journal is meant to end, run: "+accept)
	case d.BackupDir != "":
		d.add(JournalGap, summary, fmt.Sprintf("save the output of tkcoord journal %s --from %s --to %s, and then run: %s",
			d.BackupDir, first, last, accept))
	default:
		d.add(JournalGap, summary, "look for a copy of those lines, and then run: "+accept+"; see Gaps in docs/operators/journal.md")
	}
}

// spanOfGaps returns the first and the last ID in any of the gaps, of which there must be some. last is empty if a gap has no end.
func spanOfGaps(gaps []*tkcoordv1.JournalGap) (first, last string) {
	first, last = gaps[0].FirstId, gaps[0].LastId
	for _, g := range gaps {
		first, last = min(first, g.FirstId), max(last, g.LastId)
	}
	if slices.ContainsFunc(gaps, func(g *tkcoordv1.JournalGap) bool { return g.LastId == "" }) {
		return first, ""
	}
	return first, last
}

// DescribeJournalGaps names the lines in some gaps, in words such as "lines from A to B (overflow)". It returns "" without gaps.
func DescribeJournalGaps(gaps []*tkcoordv1.JournalGap) string {
	if len(gaps) == 0 {
		return ""
	}
	var reasons []string
	for _, g := range gaps {
		reasons = append(reasons, g.Reason)
	}
	why := strings.Join(slices.Compact(slices.Sorted(slices.Values(reasons))), ", ")
	first, last := spanOfGaps(gaps)
	if last == "" {
		return fmt.Sprintf("lines from %s on (%s)", first, why)
	}
	return fmt.Sprintf("lines from %s to %s (%s)", first, last, why)
}
