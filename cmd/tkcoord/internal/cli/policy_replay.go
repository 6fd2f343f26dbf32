package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/cmd/tkcoord/replay"
	"github.com/tkcoord/tkcoord/cmd/tkcoord/replay/trafficlog"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
)

// A replayResult is the report of a replay with the CLI's conclusions. Its JSON form is stable.
type replayResult struct {
	*replay.Report
	// KeyRecords is the number of key records that were read from the cluster.
	KeyRecords int `json:"key_records"`
	// Notes says in sentences how the replay differs from the real traffic. The wording may change.
	Notes []string `json:"notes"`
	// Exceeded names the flags whose bounds are exceeded.
	Exceeded []string `json:"exceeded"`
	// keyFields are the fields of the log from which the keys are taken, if they are known.
	keyFields []string
}

// previewWithReplay runs tkcoord policy preview if --replay or --against is given. It returns the
// preview that it has shown.
func (a *cli) previewWithReplay(cmd *cobra.Command, flags previewFlags, f *replayFlags) (*preview, error) {
	mapping, err := f.validate(cmd, flags.files)
	if err != nil {
		return nil, err
	}
	logs, err := openLogs(cmd.Context(), f.logs, a.stdin)
	if err != nil {
		return nil, err
	}
	defer logs.close()
	p, records, err := a.previewForReplay(cmd, flags, f)
	if err != nil {
		return nil, err
	}
	if len(f.logs) == 0 {
		return p, a.showPreview(p)
	}
	if err := checkMappedPolicies(mapping, p.Changes); err != nil {
		return nil, err
	}
	cfg := replay.Config{Changes: p.Changes, Records: records, TopKeys: f.top}
	order := trafficlog.SortOptions{BufferSize: trafficlog.DefaultBufferSize, Spread: f.spread}
	sorter := trafficlog.NewSorter(logs.readers(mapping), order)
	stopProgress := logs.showProgress(a.stderr)
	report, err := runInterruptible(cmd.Context(), func() (*replay.Report, error) { return replay.Run(cmd.Context(), cfg, sorter) })
	stopProgress()
	if cmd.Context().Err() != nil {
		return nil, errInterrupted
	}
	if err != nil {
		return nil, err
	}
	p.Replay = newReplayResult(report, cfg, f)
	return p, a.showReplay(p, f)
}

// previewForReplay compares the files with --against or with the cluster. From a cluster it also reads
// the key records.
func (a *cli) previewForReplay(cmd *cobra.Command, flags previewFlags, f *replayFlags) (*preview, map[string][]fsm.KeyChange, error) {
	if len(f.against) > 0 {
		p, err := a.previewAgainstFiles(cmd.Context(), flags, f.against)
		return p, nil, err
	}
	s := &keySession{cli: a, cmd: cmd}
	var err error
	if cmd.Flags().Changed("pseudonym-secret-file") {
		s.secret, err = readPseudonymSecret(f.secretFile)
		if err != nil {
			return nil, nil, err
		}
	}
	s.client, err = a.connect(cmd)
	if err != nil {
		return nil, nil, err
	}
	defer s.client.Close()
	p, err := a.preview(cmd.Context(), s.client, flags)
	if err != nil {
		return nil, nil, err
	}
	records := make(map[string][]fsm.KeyChange)
	for i := range p.Changes {
		// A concurrency limit decides no request of a replay, but may store the plans of other policies.
		if c := &p.Changes[i]; c.Kind != policy.Add && c.Old.CountsKeys() {
			s.policy = c.Name
			records[c.Name], err = s.readRecords()
			if err != nil {
				return nil, nil, hint(fmt.Errorf("read the key records of %q: %w", c.Name, err), "--against needs no key records")
			}
		}
	}
	return p, records, nil
}

// previewAgainstFiles returns the preview that turns the policies in the files old into those of flags.
func (a *cli) previewAgainstFiles(ctx context.Context, flags previewFlags, old []string) (*preview, error) {
	if len(flags.files) == 0 {
		return nil, usagef("--file is missing: name a policy file, a directory, or - for stdin")
	}
	wanted, err := a.readPolicies(ctx, flags.files, flags.strict)
	if err != nil {
		return nil, err
	}
	current, err := a.readPolicies(ctx, old, false)
	if err != nil {
		return nil, fmt.Errorf("--against: %w", err)
	}
	return &preview{Changes: append([]policy.Change{}, policy.Preview(current, wanted, flags.prune)...), against: old}, nil
}

// readRecords returns the changes that recreate the key records of s.policy. With a secret, they are
// for the pseudonyms of the keys.
func (s *keySession) readRecords() (records []fsm.KeyChange, _ error) {
	_, err := s.eachPage(&tkcoordv1.ListKeysRequest{Policy: s.policy, OmitUsage: true}, 0, func(page []*tkcoordv1.KeyStatus) error {
		for _, status := range page {
			if status.Record == nil { // The key has only a shared record, which is read under its own policy.
				continue
			}
			record, err := wire.KeyRecordFromProto(status.Record)
			if err != nil {
				return err
			}
			record.Note, record.BlockNote = "", "" // They affect no decision.
			records = append(records, fsm.KeyChange{Key: s.sentKey(status.Key), Fields: fsm.AllKeyFields, Record: record})
		}
		return nil
	})
	return records, err
}

// checkMappedPolicies returns an error if a flag names a policy or a domain under which no request can be
// replayed, so that a typo is reported before the logs are read.
func checkMappedPolicies(m *trafficlog.Mapping, changes []policy.Change) error {
	find := func(name string) int {
		return slices.IndexFunc(changes, func(c policy.Change) bool { return c.Name == name })
	}
	if m.Domain != "" && find(policy.DomainName(m.Domain)) < 0 {
		return fmt.Errorf("--replay-domain: neither the old nor the new policies have the domain %q", m.Domain)
	}
	for _, charge := range m.Charges {
		i := find(charge.Policy)
		if i < 0 {
			return fmt.Errorf("--replay-policy: neither the old nor the new policies have %q", charge.Policy)
		}
		p := &changes[i].Old
		if changes[i].Kind == policy.Add {
			p = &changes[i].New
		}
		if !p.Serves(policy.Charge) {
			return fmt.Errorf("--replay-policy: %q cannot be replayed, because it is not a limit or a fair share", p.Name)
		}
	}
	return nil
}

// showReplay prints a preview with its replay, and returns the error that the command must end with.
func (a *cli) showReplay(p *preview, f *replayFlags) error {
	r := p.Replay
	for _, line := range r.Malformed {
		fmt.Fprintln(a.stderr, "warning: "+oneLine(line.Error()))
	}
	if err := a.showPreview(p); err != nil {
		return err
	}
	if a.opts.output != formatJSON {
		if err := r.write(a.stdout); err != nil {
			return err
		}
	}
	if err := checkLogsUnderstood(r.Logs, &f.maxSkipped); err != nil {
		return err
	}
	if len(r.Exceeded) > 0 {
		var texts []string
		for _, b := range f.exceededBounds(r.Report) {
			texts = append(texts, fmt.Sprintf("%s of %d requests are %s, and --%s is %s", formatShare(b.count, r.Requests), r.Requests,
				b.subject, b.flag, b.bound))
		}
		return exitError{exitOverBound, errors.New(strings.Join(texts, "; "))}
	}
	total, hasBound := r.Requests+r.Gaps(), f.maxDenied.isSet() || f.maxAllowed.isSet()
	switch {
	case r.Requests == 0:
		return errors.New("no request could be replayed, so the replay says nothing about the change")
	case (hasBound || f.maxSkippedGiven) && f.maxSkipped.isExceeded(r.Gaps(), total):
		return fmt.Errorf("the replay is inconclusive: %s of %d requests were skipped, and --max-skipped is %s",
			formatShare(r.Gaps(), total), total, &f.maxSkipped)
	}
	return nil
}

// checkLogsUnderstood returns an error if a log was not understood, or if no log has a field that a flag
// names. Each log is judged by itself, so that a long log does not hide a short one in an unknown format.
func checkLogsUnderstood(logs []trafficlog.Summary, maxSkipped *requestBound) error {
	logsWithout := make(map[string]int) // by the name of a field
	for _, l := range logs {
		switch lines := l.Requests + l.Malformed; {
		case maxSkipped.isExceeded(l.Malformed, lines):
			return fmt.Errorf("%s was not understood: %s of %d lines are malformed, and --max-skipped is %s",
				l.Log, formatShare(l.Malformed, lines), lines, maxSkipped)
		case l.Requests == 0 && l.Malformed+l.Ignored > 0:
			return fmt.Errorf("%s has no requests; check that the proxy's access log is enabled", l.Log)
		case l.Requests > 0 && l.Keyless == l.Requests:
			return fmt.Errorf("no request in %s has the fields of a key", l.Log)
		}
		for _, name := range l.MissingFields {
			logsWithout[name]++
			if logsWithout[name] == len(logs) {
				return fmt.Errorf("no request in any access log has the field %q", name)
			}
		}
	}
	return nil
}
