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

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// keySetOptions are the flags of tkcoord key set.
type keySetOptions struct {
	plan, note, expires, window string
	periodStart, periodEnd      string
	unlimited                   bool
	limit, burst                int64
	weight                      float64
}

func newKeySetCommand(a *cli) *cobra.Command {
	var o keySetOptions
	cmd := &cobra.Command{
		Use:   "set POLICY[,POLICY...] KEY...",
		Short: "Give keys a plan or a limit of their own",
		Long: `Create or change the records of keys, either all of them or none. A key keeps
its count: if it has used 10 of 10 and is raised to 15, it gets 5 more.

The plan, an exception, a block, the period and the note are independent,
and each changes only if its flags are given. --unlimited, --limit, --burst and
--weight together replace the exception, which overrides only those values of
the plan. When the exception expires, the plan applies again.

--period-start and --period-end pass on the current period of a subscription,
as the payment provider reports it. Under a policy with billingPeriods: true,
the key's monthly windows follow that period, and a later start begins a new
window without usage. Setting the same period again changes nothing.

Separate several policies with commas. Write a comma within a name as '\,'.`,
		Example: `  tkcoord key set api ann --limit 15
  tkcoord key set api,exports ann bob --plan pro --event-time 1767225600
  tkcoord key set api ann --period-start 1767225600 --period-end 1769904000
  tkcoord key set api ann --window second --limit 50
  tkcoord key set api ann --unlimited --expires 72h --note "migration"`,
		Args: wantArgs(2, -1, "POLICY and KEY"),
	}
	o.addFlags(cmd)
	_ = cmd.RegisterFlagCompletionFunc("plan", a.completePlans)
	return a.withKeyChange(cmd, func() (*tkcoordv1.KeyChange, error) { return o.change(cmd.Flags()) })
}

// addFlags declares the flags. One that sets a field of the record has the name of that field, with dashes.
func (o *keySetOptions) addFlags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringVar(&o.plan, "plan", "", "`name` of one of the policy's plans")
	f.BoolVar(&o.unlimited, "unlimited", false, "never deny the key for its usage")
	f.Int64Var(&o.limit, "limit", 0, "`units` that the key may use, instead of the limit of its plan or policy")
	f.Int64Var(&o.burst, "burst", 0, "`units` that the key may use at once, under a strategy with a burst")
	f.Float64Var(&o.weight, "weight", 0, "`weight` of the key under a fair share")
	f.StringVar(&o.periodStart, "period-start", "", "`time` at which the billing period begins, in RFC 3339 or in Unix seconds or ms")
	f.StringVar(&o.periodEnd, "period-end", "", "`time` at which the billing period ends")
	f.StringVar(&o.expires, "expires", "",
		"`when` the exception in this command ends, or else the plan: a duration such as 72h or 30d, a time in RFC 3339, or never")
	addNameFlag(cmd, "window", &o.window, "`name` of the further window that gets the exception")
	f.StringVar(&o.note, "note", "", "`text` to keep in the record")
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
	c := &tkcoordv1.KeyChange{Window: o.window, Record: r, UpdateMask: &fieldmaskpb.FieldMask{}}
	given := func(flag string) bool {
		if f.Changed(flag) {
			c.UpdateMask.Paths = append(c.UpdateMask.Paths, strings.ReplaceAll(flag, "-", "_"))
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
	if f.Changed("period-start") || f.Changed("period-end") {
		c.UpdateMask.Paths = append(c.UpdateMask.Paths, "period")
		errs = append(errs, o.parsePeriod(r))
	}
	if given("note") {
		errs = append(errs, validateNote(o.note))
	}
	if f.Changed("expires") {
		c.UpdateMask.Paths = append(c.UpdateMask.Paths, "expires_at_ms")
		errs = append(errs, parseExpiry(o.expires, f.Changed("event-time"), c))
	}
	if len(c.UpdateMask.Paths) == 0 {
		errs = append(errs, errors.New("nothing to set: use a flag such as --limit or --plan"))
	}
	return c, errors.Join(errs...)
}

// parsePeriod stores the values of --period-start and --period-end in r.
func (o *keySetOptions) parsePeriod(r *tkcoordv1.KeyRecord) error {
	if o.periodStart == "" || o.periodEnd == "" {
		return errors.New("a period needs both --period-start and --period-end; to remove it, use tkcoord key unset --only period")
	}
	var startErr, endErr error
	r.PeriodStartMs, startErr = parseEventTime("--period-start", o.periodStart)
	r.PeriodEndMs, endErr = parseEventTime("--period-end", o.periodEnd)
	return errors.Join(startErr, endErr)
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

// parseExpiry stores the value of --expires in c. The expiry of an event may have passed.
func parseExpiry(text string, isEvent bool, c *tkcoordv1.KeyChange) error {
	if text == "never" {
		return nil
	}
	if d, ok := parseLongDuration(text); ok {
		c.ExpiresInMs = d.Milliseconds()
		return nil
	}
	if at, err := time.Parse(time.RFC3339, text); err == nil && (at.After(time.Now()) || isEvent && at.UnixMilli() > 0) {
		c.Record.ExpiresAtMs = at.UnixMilli()
		return nil
	}
	return fmt.Errorf("--expires: got %q, want a duration such as 72h or 30d, a future time such as 2040-01-31T00:00:00Z, or never", text)
}

// removableParts returns a map from the values of --only to the paths of an update mask, and the values for the plain parts.
func removableParts() (paths map[string]string, plain []string) {
	paths = map[string]string{"limit": "limit"} // The HTTP API has this name for the exception.
	for _, part := range fsm.RecordParts() {
		name := strings.ReplaceAll(part.Name, "_", "-")
		if part.RemovedBy != "" {
			paths[name] = part.RemovedBy
		}
		if part.IsPlain() {
			plain = append(plain, name)
		}
	}
	return paths, plain
}

func newKeyUnsetCommand(a *cli) *cobra.Command {
	var only []string
	var window string
	paths, plain := removableParts()
	parts, last := slices.Sorted(maps.Keys(paths)), len(plain)-1
	cmd := &cobra.Command{
		Use:   "unset POLICY[,POLICY...] KEY...",
		Short: "Remove the plans and the exceptions of keys",
		Long: `Remove the plans and the exceptions of keys, so that the keys have the limit of
their policy or pattern again. The keys keep their blocks, their periods
and their counts. A record that has nothing left but its note is removed.

` + wrapParagraph("With --only, the command removes just the named parts: plan, exception (or limit), "+
			"windows (the exceptions of all further windows), "+strings.Join(plain[:last], ", ")+" and "+plain[last]+".") +
			"Only 'tkcoord key unblock' lifts a block.",
		Example: `  tkcoord key unset api,exports ann
  tkcoord key unset api ann --only exception,note
  tkcoord key unset api ann --window second`,
		Args: wantArgs(2, -1, "POLICY and KEY"),
	}
	cmd.Flags().StringSliceVar(&only, "only", nil, "`parts` of the record to remove")
	addNameFlag(cmd, "window", &window, "remove only the exception of the further window with this `name`")
	_ = cmd.RegisterFlagCompletionFunc("only", cobra.FixedCompletions(parts, cobra.ShellCompDirectiveNoFileComp))
	return a.withKeyChange(cmd, func() (*tkcoordv1.KeyChange, error) {
		if !cmd.Flags().Changed("only") {
			return &tkcoordv1.KeyChange{Window: window, Unset: true}, nil
		}
		mask := &fieldmaskpb.FieldMask{}
		for _, part := range only {
			mask.Paths = append(mask.Paths, paths[part])
		}
		if len(only) == 0 || slices.Contains(mask.Paths, "") {
			return nil, fmt.Errorf("--only: got %q, want some of %s", strings.Join(only, ","), strings.Join(parts, ", "))
		}
		return &tkcoordv1.KeyChange{Window: window, UpdateMask: mask}, nil
	})
}

func newKeyBlockCommand(a *cli) *cobra.Command {
	var length, note string
	cmd := &cobra.Command{
		Use:   "block POLICY[,POLICY...] KEY...",
		Short: "Deny all requests of keys",
		Long: `Deny all requests of keys with the reason BLOCKED, and recall what edges have
leased of them. The keys keep their plans and limits, which apply again when the
block ends. A longer block stays as it is: to shorten it, unblock the key first.`,
		Example: `  tkcoord key block api mallory
  tkcoord key block api mallory --for 1h --note "scrapes the catalog"`,
		Args: wantArgs(2, -1, "POLICY and KEY"),
	}
	cmd.Flags().StringVar(&length, "for", "", "`duration` of the block, such as 1h or 7d; without this flag, until tkcoord key unblock")
	cmd.Flags().StringVar(&note, "note", "", "`text` that says why, which is kept until the block ends")
	return a.withKeyChange(cmd, func() (*tkcoordv1.KeyChange, error) {
		duration, ok := parseLongDuration(length)
		if cmd.Flags().Changed("for") && !ok {
			return nil, fmt.Errorf("--for: got %q, want a duration of at least 1ms, such as 1h or 7d", length)
		}
		record := &tkcoordv1.KeyRecord{Blocked: true, BlockNote: note}
		return &tkcoordv1.KeyChange{Record: record, BlockForMs: duration.Milliseconds()}, validateNote(note)
	})
}

func newKeyUnblockCommand(a *cli) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "unblock POLICY[,POLICY...] KEY...",
		Short: "Lift the blocks of keys",
		Long: `Lift the blocks that 'tkcoord key block' has imposed, and those that a policy
with blockFor has imposed because a key exceeded its limit. Pauses end too.
The keys keep their counts; 'tkcoord key reset' clears a count.`,
		Example: `  tkcoord key unblock api mallory`,
		Args:    wantArgs(2, -1, "POLICY and KEY"),
	}
	return a.withKeyChange(cmd, func() (*tkcoordv1.KeyChange, error) { return &tkcoordv1.KeyChange{Unblock: true}, nil })
}

// withKeyChange completes a command that makes one change to each of its keys under each of its policies. build returns
// that change, or an error in the command's flags.
func (a *cli) withKeyChange(cmd *cobra.Command, build func() (*tkcoordv1.KeyChange, error)) *cobra.Command {
	var eventTime string
	cmd.Flags().StringVar(&eventTime, "event-time", "",
		"`time` of the event behind the change, in RFC 3339 or in Unix seconds or ms; "+
			"durations count from it, and what later events have set stays")
	return a.withKeySession(cmd, true, func(s *keySession, keys []string) error {
		change, err := build()
		if err == nil && cmd.Flags().Changed("event-time") {
			change.EventTimeMs, err = parseEventTime("--event-time", eventTime)
		}
		if err != nil {
			return usageError{err}
		}
		return s.setKeys(keys, change)
	})
}

// parseEventTime converts a time in RFC 3339, Unix seconds or Unix ms to Unix ms.
func parseEventTime(field, text string) (int64, error) {
	if n, err := strconv.ParseInt(text, 10, 64); err == nil && n > 0 {
		if fsm.IsInSeconds(clock.Millis(n), clock.Millis(time.Now().UnixMilli())) {
			return time.Unix(n, 0).UnixMilli(), nil
		}
		return n, nil
	}
	if at, err := time.Parse(time.RFC3339, text); err == nil && at.UnixMilli() > 0 {
		return at.UnixMilli(), nil
	}
	return 0, fmt.Errorf("%s: got %q, want a time such as 2026-01-31T12:00:00Z, or a Unix time in seconds or ms", field, text)
}

// splitPolicies splits a list of policies at each comma that does not follow a backslash.
func splitPolicies(list string) []string {
	const placeholder = "\x00" // No name has a control character.
	names := strings.Split(strings.ReplaceAll(list, `\,`, placeholder), ",")
	for i := range names {
		names[i] = strings.ReplaceAll(names[i], placeholder, ",")
	}
	return names
}

// setKeys makes the same change to each of the keys under each of the policies, as one batch, and prints the result.
func (s *keySession) setKeys(keys []string, change *tkcoordv1.KeyChange) error {
	req := &tkcoordv1.SetKeysRequest{IdempotencyKey: rand.Text()}
	for _, name := range splitPolicies(s.policy) {
		for _, key := range keys {
			c := proto.CloneOf(change)
			c.Policy, c.Key, c.Shortened = name, s.sentKey(key), s.shortened
			req.Changes = append(req.Changes, c)
		}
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
	summary := "changed " + pluralize(res.Changed, "record")
	if change.Unset && change.Window == "" {
		summary += "; blocks and periods stay"
	}
	for _, x := range report.Ignored {
		summary += "\n" + oneLine(fmt.Sprintf("ignored for %s %s: %s, last set at or after the event of %s",
			x.Policy, x.Key, strings.Join(x.Fields, ", "), formatSeconds(x.LatestEventTimeMs)))
	}
	return s.showChange(summary, report.Status)
}
