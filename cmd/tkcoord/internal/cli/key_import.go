package cli

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

const (
	// maxImportBatchBytes is the size at which a batch of an import ends. It keeps the batch well within
	// one log entry.
	maxImportBatchBytes = 128 << 10
	// maxImportLine bounds the length of a line in bytes.
	maxImportLine = 1 << 20
	// overloadPatience is how long a bulk operation retries one call that an overloaded node sheds.
	overloadPatience = 30 * time.Second
)

// callKeysPatiently is like callKeys, but waits and retries while the cluster is overloaded, so that a
// bulk operation gives way to the traffic.
func callKeysPatiently[Q, R any](
	s *keySession, e retrySafety, req Q, method func(tkcoordv1.KeysClient, context.Context, Q, ...grpc.CallOption) (R, error),
) (R, error) {
	var delay time.Duration // the delay that the latest response asks for
	maybeApplied := false
	attempt := func(c tkcoordv1.KeysClient, ctx context.Context, req Q, _ ...grpc.CallOption) (R, error) {
		res, err := method(c, ctx, req)
		delay = reason.RetryDelay(err)
		if err != nil && e != retrySafe && reason.IsOutcomeUnknown(reason.Of(err)) {
			maybeApplied = true
		}
		return res, err
	}
	for giveUpAt := time.Now().Add(overloadPatience); ; {
		res, err := callKeys(s, e, req, attempt)
		if err != nil && delay > 0 && time.Now().Before(giveUpAt) {
			select {
			case <-time.After(delay):
				continue
			case <-s.cmd.Context().Done():
				err = errInterrupted
			}
		}
		if err != nil && maybeApplied && !errors.Is(err, errUnknownOutcome) {
			err = fmt.Errorf("%w: %w", errUnknownOutcome, err)
		}
		return res, err
	}
}

// withFileArgument completes a command that takes the arguments POLICY and an optional FILE, which can
// also be given as a flag. run receives "-" for the standard stream.
func (a *cli) withFileArgument(cmd *cobra.Command, takesKeys bool, run func(s *keySession, path string) error) *cobra.Command {
	var file string
	cmd.Flags().StringVarP(&file, "file", "f", "", "`file` to use, as an alternative to the argument FILE")
	cmd.Args = wantArgs(1, 2, "POLICY and perhaps FILE")
	cmd.ValidArgsFunction = func(cmd *cobra.Command, args []string, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
		if len(args) == 1 {
			return nil, cobra.ShellCompDirectiveDefault
		}
		return a.completePolicies(1)(cmd, args, prefix)
	}
	return a.withKeySession(cmd, takesKeys, func(s *keySession, args []string) error {
		switch {
		case len(args) == 0:
			return run(s, cmp.Or(file, "-"))
		case file != "":
			return usagef("got the files %q and %q, want one", file, args[0])
		}
		return run(s, args[0])
	})
}

func newKeyImportCommand(a *cli) *cobra.Command {
	var dryRun bool
	cmd := &cobra.Command{
		Use:   "import POLICY [FILE]",
		Short: "Set the records of many keys from JSON lines",
		Long: wrapParagraph("Read one JSON object from each line of FILE or of the standard input, and change the parts of its key's "+
			"record that the line names. A line has the field key, and some of "+strings.Join(lineFields(), ", ")+" and event_time. "+
			`Times are in RFC 3339. A line with "unset": true removes the plan and the exceptions. No line lifts or shortens a block.`) + `
The whole input is checked before anything changes. It is then applied in
batches of up to 1,000 lines, each of them whole or not at all. If the import is
interrupted, the command says how far it got, and it is safe to run it again.`,
		Example: `  tkcoord key import api customers.jsonl
  echo '{"key": "ann", "plan": "pro"}' | tkcoord key import api`,
	}
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "only check the input")
	return a.withFileArgument(cmd, true, func(s *keySession, path string) error {
		in := a.stdin
		if path != "-" {
			f, err := os.Open(path)
			if err != nil {
				return err
			}
			defer f.Close()
			in = f
		}
		batches, err := s.readBatches(in)
		if err == nil {
			err = s.validateBatches(batches)
		}
		if err != nil {
			return fmt.Errorf("%w; nothing was imported", err)
		}
		return s.importBatches(batches, dryRun)
	})
}

// An importBatch is one call of an import.
type importBatch struct {
	// encoded is a SetKeysRequest that has only changes. It takes a tenth of the memory of the message.
	encoded []byte
	// lines has the line number of each change.
	lines []int
}

// readBatches parses the whole input of an import. It returns at least one batch, which may be empty.
func (s *keySession) readBatches(in io.Reader) ([]importBatch, error) {
	batches := []importBatch{{}}
	lineOf := make(map[string]int)
	scanner := bufio.NewScanner(in)
	scanner.Buffer(nil, maxImportLine)
	number := 0
	for scanner.Scan() {
		number++
		if s.cmd.Context().Err() != nil {
			return nil, errInterrupted
		}
		text := bytes.TrimSpace(bytes.TrimPrefix(scanner.Bytes(), []byte("\uFEFF")))
		if len(text) == 0 {
			continue
		}
		change, err := parseKeyLine(text)
		if err != nil {
			return nil, fmt.Errorf("line %d: %w", number, err)
		}
		change.Key = escrow.StoredKey(s.sentKey(change.Key), change.Shortened || s.shortened)
		change.Shortened = escrow.IsShortened(change.Key)
		if earlier, ok := lineOf[change.Key]; ok {
			return nil, fmt.Errorf("line %d: the key %q is also in line %d", number, change.Key, earlier)
		}
		lineOf[change.Key] = number
		if last := batches[len(batches)-1]; len(last.lines) == fsm.MaxKeyChanges || len(last.encoded) >= maxImportBatchBytes {
			batches = append(batches, importBatch{})
		}
		b := &batches[len(batches)-1]
		b.lines = append(b.lines, number)
		// Concatenated messages decode as one message with all of their changes.
		b.encoded, err = proto.MarshalOptions{}.MarshalAppend(b.encoded, &tkcoordv1.SetKeysRequest{Changes: []*tkcoordv1.KeyChange{change}})
		if err != nil {
			return nil, fmt.Errorf("line %d: %w", number, err)
		}
	}
	if err := scanner.Err(); err != nil {
		return nil, fmt.Errorf("line %d: %w", number+1, err)
	}
	return batches, nil
}

// sendBatch applies a batch, or only has a node validate it.
func (s *keySession) sendBatch(b *importBatch, validateOnly bool) (*tkcoordv1.SetKeysResponse, error) {
	req := &tkcoordv1.SetKeysRequest{}
	if err := proto.Unmarshal(b.encoded, req); err != nil {
		return nil, err
	}
	req.Policy, req.ValidateOnly = s.policy, validateOnly
	safety := retrySafe
	if !validateOnly {
		req.IdempotencyKey, safety = rand.Text(), retryDeduplicated
	}
	if validateOnly && len(req.Changes) == 1 {
		req.Changes = append(req.Changes, req.Changes[0]) // A node names the bad change only if there are several.
	}
	res, err := callKeysPatiently(s, safety, req, tkcoordv1.KeysClient.SetKeys)
	if err != nil {
		return nil, b.withLineNumber(err)
	}
	return res, nil
}

// changePosition matches the start of a node's error about one change of a batch.
var changePosition = regexp.MustCompile(`^changes\[(\d+)\], key "(?:[^"\\]|\\.)*": `)

// withLineNumber replaces the position of a change in err, if it has one, with the number of its line.
func (b *importBatch) withLineNumber(err error) error {
	match := changePosition.FindStringSubmatch(err.Error())
	if match == nil {
		return err
	}
	i, parseErr := strconv.Atoi(match[1])
	if parseErr != nil || i >= len(b.lines) {
		return err
	}
	return fmt.Errorf("line %d: %s", b.lines[i], strings.TrimPrefix(err.Error(), match[0]))
}

// validateBatches has the cluster check all batches against the policy. An empty batch checks only that
// the policy exists.
func (s *keySession) validateBatches(batches []importBatch) error {
	for i := range batches {
		if _, err := s.sendBatch(&batches[i], true); err != nil {
			return err
		}
	}
	return nil
}

// importBatches applies the batches one at a time, unless dryRun is set, and prints the result.
func (s *keySession) importBatches(batches []importBatch, dryRun bool) error {
	var records, changed, ignored int64
	var pending []string
	lastLine := 0
	for i := range batches {
		b := &batches[i]
		if len(b.lines) > 0 && !dryRun {
			res, err := s.sendBatch(b, false)
			if err != nil {
				return fmt.Errorf("%w; %s", err, describeProgress(lastLine, b, errors.Is(err, errUnknownOutcome)))
			}
			changed, lastLine = changed+res.Changed, b.lines[len(b.lines)-1]
			pending, ignored = append(pending, res.PendingHomes...), ignored+int64(len(res.Ignored))
		}
		records += int64(len(b.lines))
	}
	slices.Sort(pending)
	pending = slices.Compact(pending)
	s.warnOfPendingHomes(pending...)
	switch {
	case s.opts.output == formatJSON:
		return writeJSON(s.stdout, struct {
			Records      int64    `json:"records"`
			Changed      int64    `json:"changed"`
			Ignored      int64    `json:"ignored,omitempty"`
			DryRun       bool     `json:"dry_run"`
			PendingHomes []string `json:"pending_homes,omitempty"`
		}{records, changed, ignored, dryRun, pending})
	case dryRun:
		return s.print("checked %s, and imported none\n", pluralize(records, "record"))
	case ignored > 0:
		return s.print("imported %s, %d changed, %d with repeated or superseded events\n",
			pluralize(records, "record"), changed, ignored)
	}
	return s.print("imported %s, %d changed\n", pluralize(records, "record"), changed)
}

// describeProgress says how far an import has come whose batch failed after the line lastLine was
// imported. unknown is true if the batch may have been applied.
func describeProgress(lastLine int, failed *importBatch, unknown bool) string {
	var parts []string
	if lastLine > 0 {
		parts = append(parts, fmt.Sprintf("lines 1 to %d were imported", lastLine))
	}
	if unknown {
		end := failed.lines[len(failed.lines)-1]
		parts = append(parts, fmt.Sprintf("lines %d to %d were imported together or not at all", lastLine+1, end))
	}
	if len(parts) == 0 {
		return "nothing was imported"
	}
	return strings.Join(parts, ", ") + ", and no later line was; it is safe to repeat the import"
}

func newKeyExportCommand(a *cli) *cobra.Command {
	var prefix string
	cmd := &cobra.Command{
		Use:   "export POLICY [FILE]",
		Short: "Write the records of a policy's keys as JSON lines",
		Long: `Write the records of a policy, sorted by key, to FILE or to the standard output,
in the format that 'tkcoord key import' reads. Usage and event times are not
exported. FILE is replaced only if the export is complete.

The records are fetched in pages. A record that changes during the export is
written as it was either before or after the change.`,
		Example: `  tkcoord key export api customers.jsonl
  tkcoord key export api --prefix trial:`,
	}
	cmd.Flags().StringVar(&prefix, "prefix", "", "export only the keys that begin with this `text`")
	return a.withFileArgument(cmd, false, func(s *keySession, path string) error {
		if path == "-" {
			_, err := s.export(a.stdout, prefix)
			return err
		}
		records, err := s.exportToFile(path, prefix)
		if err != nil {
			return err
		}
		if a.opts.output == formatJSON {
			return writeJSON(a.stdout, struct {
				Records int64  `json:"records"`
				File    string `json:"file"`
			}{records, path})
		}
		return a.print("exported %s to %s\n", pluralize(records, "record"), path)
	})
}

// exportToFile exports to a temporary file that only the user can read, and then renames that file.
func (s *keySession) exportToFile(path, prefix string) (int64, error) {
	if info, err := os.Lstat(path); err == nil && !info.Mode().IsRegular() {
		return 0, hint(fmt.Errorf("%s is not a regular file", path), "leave out FILE to write to the standard output")
	}
	f, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+".*")
	if err != nil {
		return 0, err
	}
	records, err := s.export(f, prefix)
	err = errors.Join(err, f.Sync(), f.Close())
	if err == nil {
		err = os.Rename(f.Name(), path)
	}
	if err != nil {
		return 0, errors.Join(err, os.Remove(f.Name()))
	}
	return records, nil
}

// export writes the records of the keys that begin with prefix to w, and returns their number.
func (s *keySession) export(w io.Writer, prefix string) (records int64, err error) {
	out := bufio.NewWriter(w)
	encoder := json.NewEncoder(out)
	encoder.SetEscapeHTML(false)
	req := &tkcoordv1.ListKeysRequest{Policy: s.policy, Prefix: prefix, OmitUsage: true}
	_, err = s.eachPage(req, 0, func(page []*tkcoordv1.KeyStatus) error {
		for _, k := range page {
			if k.Record == nil { // It has only a shared record, or exceptions for windows that the policy no longer has.
				continue
			}
			if err := encoder.Encode(newKeyLine(k.Key, jsonv1.KeyRecordOf(k.Record))); err != nil {
				return fmt.Errorf("write the output: %w", err)
			}
			records++
		}
		return flushOutput(out)
	})
	return records, err
}
