package cli

import (
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/fieldmaskpb"

	"github.com/tkcoord/tkcoord/api/jsonv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy"
)

// keySetOptions are the flags of tkcoord key set.
type keySetOptions struct {
	plan, note, expires string
	unlimited           bool
	limit, burst        int64
	weight              float64
	billingDay          int32
}

func newKeySetCommand(a *cli) *cobra.Command {
	var o keySetOptions
	cmd := &cobra.Command{
		Use:   "set POLICY KEY...",
		Short: "Give keys a plan or a limit of their own",
		Long: `Create or change the records of keys, either all of them or none. A key keeps
its count: if it has used 10 of 10 and is raised to 15, it gets 5 more.

--plan, --unlimited, --limit, --burst and --weight together replace the size
that the record had, and its expiry, so a new plan replaces an earlier limit.
The other parts of the record change only if their flag is given.`,
		Example: `  tkcoord key set api ann --limit 15
  tkcoord key set api ann bob --plan pro
  tkcoord key set api ann --unlimited --expires 72h --note "migration"`,
		Args: wantArgs(2, -1, "POLICY and KEY"),
	}
	f := cmd.Flags()
	f.StringVar(&o.plan, "plan", "", "`name` of one of the policy's plans")
	f.BoolVar(&o.unlimited, "unlimited", false, "never deny the key for its usage")
	f.Int64Var(&o.limit, "limit", 0, "`units` that the key may use, instead of the policy's limit")
	f.Int64Var(&o.burst, "burst", 0, "`units` that the key may use at once, under a strategy with a burst")
	f.Float64Var(&o.weight, "weight", 0, "`weight` of the key under a fair share")
	f.Int32Var(&o.billingDay, "billing-day", 0, "`day` of the month, 1 to 31, on which the key's monthly limit resets")
	f.StringVar(&o.expires, "expires", "", "`when` the plan or the limit ends: a duration such as 72h or 30d, a time in RFC 3339, or never")
	f.StringVar(&o.note, "note", "", "`text` to keep in the record")
	_ = cmd.RegisterFlagCompletionFunc("plan", a.completePlans)
	return a.withKeySession(cmd, true, func(s *keySession, keys []string) error {
		change, err := o.change(f)
		if err != nil {
			return usageError{err}
		}
		warnings := s.lostPlanWarnings(keys, change)
		if err := s.setKeys(keys, change); err != nil {
			return err
		}
		fmt.Fprint(a.stderr, warnings)
		return nil
	})
}

// lostPlanWarnings returns a warning for each key whose plan the change would remove. It stops at a
// key that it cannot read, and leaves it to the change to report the error.
func (s *keySession) lostPlanWarnings(keys []string, change *tkcoordv1.KeyChange) string {
	isSize := func(field string) bool {
		return slices.Contains([]string{"unlimited", "limit", "burst", "weight"}, field)
	}
	isWindow := strings.Contains(s.policy, policy.WindowSeparator)
	if change.Record.Plan != "" || isWindow || !slices.ContainsFunc(change.UpdateMask.Paths, isSize) {
		return ""
	}
	var b strings.Builder
	for _, key := range keys {
		req := &tkcoordv1.GetKeyRequest{Policy: s.policy, Key: s.sentKey(key), Shortened: s.shortened}
		res, err := callKeys(s, retrySafe, req, tkcoordv1.KeysClient.GetKey)
		if err != nil {
			break
		}
		if plan := res.GetStatus().GetRecord().GetPlan(); plan != "" {
			b.WriteString(wrapText("", fmt.Sprintf("warning: the key %q has lost its plan %q, which does not come back when the "+
				"new limit expires or is unset. To restore the plan, run:", key, plan)))
			fmt.Fprintf(&b, "  tkcoord key set %s %s --plan %s\n", shellWord(s.policy), shellWord(req.Key), shellWord(plan))
		}
	}
	return b.String()
}

// shellWord returns text as one argument for a POSIX shell, in quotes if it needs them.
func shellWord(text string) string {
	const plain = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_./:@,="
	if text != "" && strings.Trim(text, plain) == "" {
		return text
	}
	return "'" + strings.ReplaceAll(oneLine(text), "'", `'\''`) + "'"
}

// change returns the change, without a key, that the flags in f ask for.
func (o *keySetOptions) change(f *pflag.FlagSet) (*tkcoordv1.KeyChange, error) {
	r := &tkcoordv1.KeyRecord{Plan: o.plan, Unlimited: o.unlimited, Note: o.note}
	c := &tkcoordv1.KeyChange{Record: r, UpdateMask: &fieldmaskpb.FieldMask{}}
	given := func(flag string) bool {
		if f.Changed(flag) {
			c.UpdateMask.Paths = append(c.UpdateMask.Paths, recordFields[flag])
		}
		return f.Changed(flag)
	}
	var errs []error
	if given("plan") && o.plan == "" {
		errs = append(errs, errors.New("--plan: got an empty name; to remove the plan, use tkcoord key unset --only plan"))
	}
	given("unlimited")
	if given("limit") {
		r.Limit = &o.limit
		if err := validateAmount("--limit", o.limit); err != nil && o.limit == 0 {
			errs = append(errs, fmt.Errorf("%w; to deny all requests, use tkcoord key block", err))
		} else {
			errs = append(errs, err)
		}
	}
	if given("burst") {
		r.Burst = &o.burst
		errs = append(errs, validateAmount("--burst", o.burst))
	}
	if given("weight") {
		r.Weight = &o.weight
	}
	if given("billing-day") {
		r.BillingDay = &o.billingDay
		if o.billingDay < 1 || o.billingDay > 31 {
			errs = append(errs, fmt.Errorf("--billing-day: got %d, want 1 to 31", o.billingDay))
		}
	}
	if given("note") {
		errs = append(errs, validateNote(o.note))
	}
	if given("expires") {
		errs = append(errs, parseExpiry(o.expires, c))
	}
	if len(c.UpdateMask.Paths) == 0 {
		errs = append(errs, errors.New("nothing to set: use a flag such as --limit or --plan"))
	}
	return c, errors.Join(errs...)
}

// recordFields maps the flags of tkcoord key set to the fields of tkcoordv1.KeyRecord.
var recordFields = map[string]string{
	"plan": "plan", "unlimited": "unlimited", "limit": "limit", "burst": "burst", "weight": "weight", "billing-day": "billing_day",
	"note": "note", "expires": "expires_at_ms",
}

func validateNote(note string) error {
	if !utf8.ValidString(note) {
		return fmt.Errorf("--note: got %q, want valid UTF-8", note)
	}
	return nil
}

// parseLongDuration is like time.ParseDuration, but also accepts a number of days, as policy files do. ok is
// false unless text is a duration of at least 1 ms.
func parseLongDuration(text string) (d time.Duration, ok bool) {
	const hoursPerDay = 24
	days, isDays := strings.CutSuffix(text, "d")
	if n, err := strconv.ParseFloat(days, 64); isDays && err == nil {
		text = strconv.FormatFloat(n*hoursPerDay, 'f', -1, 64) + "h"
	}
	d, err := time.ParseDuration(text)
	return d, err == nil && d >= time.Millisecond
}

// parseExpiry stores the value of --expires in c.
func parseExpiry(text string, c *tkcoordv1.KeyChange) error {
	if text == "never" {
		return nil
	}
	if d, ok := parseLongDuration(text); ok {
		c.ExpiresInMs = d.Milliseconds()
		return nil
	}
	if at, err := time.Parse(time.RFC3339, text); err == nil && at.After(time.Now()) {
		c.Record.ExpiresAtMs = at.UnixMilli()
		return nil
	}
	return fmt.Errorf("--expires: got %q, want a duration such as 72h or 30d, a future time such as 2040-01-31T00:00:00Z, or never", text)
}

func newKeyUnsetCommand(a *cli) *cobra.Command {
	var only []string
	parts := slices.Sorted(maps.Keys(recordFields))
	cmd := &cobra.Command{
		Use:   "unset POLICY KEY...",
		Short: "Remove the records of keys",
		Long: `Remove the records of keys, including their blocks, so that the keys have the
limit of their policy or pattern again. The keys keep their counts.

With --only, the command removes just some parts of the records. Each of plan,
unlimited, limit, burst and weight stands for all five.`,
		Example: `  tkcoord key unset api ann
  tkcoord key unset api ann --only limit,note`,
		Args: wantArgs(2, -1, "POLICY and KEY"),
	}
	cmd.Flags().StringSliceVar(&only, "only", nil, "`parts` of the record to remove, named like the flags of tkcoord key set")
	_ = cmd.RegisterFlagCompletionFunc("only", cobra.FixedCompletions(parts, cobra.ShellCompDirectiveNoFileComp))
	return a.withKeySession(cmd, true, func(s *keySession, keys []string) error {
		if !cmd.Flags().Changed("only") {
			return s.setKeys(keys, &tkcoordv1.KeyChange{Unset: true})
		}
		mask := &fieldmaskpb.FieldMask{}
		for _, part := range only {
			mask.Paths = append(mask.Paths, recordFields[part])
		}
		if len(only) == 0 || slices.Contains(mask.Paths, "") {
			return usagef("--only: got %q, want some of %s", strings.Join(only, ","), strings.Join(parts, ", "))
		}
		return s.setKeys(keys, &tkcoordv1.KeyChange{UpdateMask: mask})
	})
}

func newKeyBlockCommand(a *cli) *cobra.Command {
	var length, note string
	cmd := &cobra.Command{
		Use:   "block POLICY KEY...",
		Short: "Deny all requests of keys",
		Long: `Deny all requests of keys with the reason BLOCKED, and recall what edges have
leased of them. The keys keep their plans and limits, which apply again when the
block ends.`,
		Example: `  tkcoord key block api mallory
  tkcoord key block api mallory --for 1h --note "scrapes the catalog"`,
		Args: wantArgs(2, -1, "POLICY and KEY"),
	}
	cmd.Flags().StringVar(&length, "for", "", "`duration` of the block, such as 1h or 7d; without this flag, until tkcoord key unblock")
	cmd.Flags().StringVar(&note, "note", "", "`text` to keep in the record, in place of its earlier note")
	return a.withKeySession(cmd, true, func(s *keySession, keys []string) error {
		duration, ok := parseLongDuration(length)
		if cmd.Flags().Changed("for") && !ok {
			return usagef("--for: got %q, want a duration of at least 1ms, such as 1h or 7d", length)
		}
		if err := validateNote(note); err != nil {
			return usageError{err}
		}
		return s.setKeys(keys, &tkcoordv1.KeyChange{
			Record: &tkcoordv1.KeyRecord{Blocked: true, Note: note}, BlockForMs: duration.Milliseconds(),
		})
	})
}

func newKeyUnblockCommand(a *cli) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "unblock POLICY KEY...",
		Short: "Lift the blocks of keys",
		Long: `Lift the blocks that 'tkcoord key block' has imposed, and those that a policy
with blockFor has imposed because a key exceeded its limit. The keys keep their
counts; 'tkcoord key reset' clears a count.`,
		Example: `  tkcoord key unblock api mallory`,
		Args:    wantArgs(2, -1, "POLICY and KEY"),
	}
	return a.withKeySession(cmd, true, func(s *keySession, keys []string) error {
		return s.setKeys(keys, &tkcoordv1.KeyChange{UpdateMask: &fieldmaskpb.FieldMask{Paths: []string{"blocked"}}})
	})
}

// setKeys makes the same change to each of the keys, as one batch, and prints the result.
func (s *keySession) setKeys(keys []string, change *tkcoordv1.KeyChange) error {
	req := &tkcoordv1.SetKeysRequest{Policy: s.policy, IdempotencyKey: rand.Text()}
	for _, key := range keys {
		c := proto.CloneOf(change)
		c.Key, c.Shortened = s.sentKey(key), s.shortened
		req.Changes = append(req.Changes, c)
	}
	res, err := callKeys(s, retryDeduplicated, req, tkcoordv1.KeysClient.SetKeys)
	if err != nil {
		return err
	}
	s.warnOfPendingHomes(res.PendingHomes...)
	report := jsonv1.KeysChangedOf(res)
	if s.opts.output == formatJSON {
		return writeJSON(s.stdout, report)
	}
	return s.showChange("changed "+pluralize(res.Changed, "record"), report.Status)
}
