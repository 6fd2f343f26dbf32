package cli

import (
	"cmp"
	"errors"
	"math/big"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/cmd/tkcoord/replay"
	"github.com/tkcoord/tkcoord/cmd/tkcoord/replay/trafficlog"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// replayHelp is the part of the help of tkcoord policy preview that describes replayFlags.
const replayHelp = `--replay runs recorded requests under the old and the new policies, both from
empty counts, and shows which decisions change. The old policies and the key
records come from the cluster. With --against, no cluster is needed. A log has
JSON lines, or is an access log of nginx, Caddy, Traefik, Envoy or Istio. It may
be a container log, and compressed with gzip. For an access log, name the policy
with --replay-policy. Its key is a field, or a text such as {user}:{path}. The
fields are client (an IPv4 address or an IPv6 /64), address, forwarded, user,
method, path, uri, host, status, bytes, referer, agent, and any member of a JSON
line.

The exit code is 4 if --max-newly-denied or --max-newly-allowed is exceeded. It
is 1 if a log was not understood, if no request could be replayed, or if too
many were skipped for a bound to mean anything (--max-skipped).`

// replayFlags are the flags of tkcoord policy preview for a replay.
type replayFlags struct {
	logs, against               []string
	policies, keys, descriptors []string
	domain, cost, plan          string
	secretFile                  string
	spread                      bool
	top                         int

	maxDenied, maxAllowed, maxSkipped requestBound
	maxSkippedGiven                   bool

	// set has the flags that register has defined.
	set *pflag.FlagSet
}

func (f *replayFlags) register(cmd *cobra.Command) {
	s := pflag.NewFlagSet("replay", pflag.ContinueOnError)
	s.StringArrayVar(&f.against, "against", nil, "compare with this policy `file` or directory instead of a cluster; may be repeated")
	s.StringArrayVar(&f.logs, "replay", nil, "replay the requests in this `log`, - for stdin; may be repeated")
	s.StringArrayVar(&f.policies, "replay-policy", nil, "`name` of the policy for lines that name none; repeat it for a stack")
	s.StringArrayVar(&f.keys, "replay-key", nil,
		"`field` with the key for --replay-policy; one for all policies, or one for each (default client)")
	s.StringVar(&f.cost, "replay-cost", "", "`field` with the cost for --replay-policy (default cost, or else 1)")
	s.StringVar(&f.plan, "replay-plan", "", "`field` with the plan for --replay-policy (default plan)")
	s.StringVar(&f.domain, "replay-domain", "", "apply the Envoy rules of this `domain` to lines that name no policy")
	s.StringArrayVar(&f.descriptors, "replay-descriptor", nil,
		"descriptor for --replay-domain, with `entries` such as plan=free,user={user}; may be repeated")
	s.BoolVar(&f.spread, "replay-spread", true, "spread requests whose times are whole seconds evenly over their second")
	s.IntVar(&f.top, "replay-top", 10, "show this `number` of the most affected keys")
	s.StringVar(&f.secretFile, "pseudonym-secret-file", "",
		"`file` with the secret of the log's pseudonyms, so that key records apply to them")
	s.Var(&f.maxDenied, "max-newly-denied", "exit with 4 if more requests are newly denied than this `bound`, such as 0, 100 or 0.5%")
	s.Var(&f.maxAllowed, "max-newly-allowed", "exit with 4 if more requests are newly allowed than this `bound`")
	f.maxSkipped = "1%"
	s.Var(&f.maxSkipped, "max-skipped",
		"exit with 1 if more lines of a log are malformed, or more requests are skipped in a check, than this `bound`")
	f.set = s
	cmd.Flags().AddFlagSet(s)
	_ = cmd.MarkFlagFilename("against", "yaml", "yml", "json")
	_ = cmd.MarkFlagFilename("replay")
	_ = cmd.MarkFlagFilename("pseudonym-secret-file")
}

// given returns the names of the flags that are on the command line.
func (f *replayFlags) given() (names []string) {
	f.set.VisitAll(func(flag *pflag.Flag) {
		if flag.Changed {
			names = append(names, flag.Name)
		}
	})
	return names
}

// validate checks the flags, and returns the mapping that they describe. files is the value of --file.
func (f *replayFlags) validate(cmd *cobra.Command, files []string) (*trafficlog.Mapping, error) {
	f.maxSkippedGiven = cmd.Flags().Changed("max-skipped")
	needLog := slices.DeleteFunc(f.given(), func(name string) bool { return name == "against" })
	fromStdin := slices.DeleteFunc(slices.Concat(files, f.against, f.logs), func(path string) bool { return path != stdinPath })
	switch {
	case len(f.logs) == 0 && len(needLog) > 0:
		return nil, usagef("--%s needs --replay", needLog[0])
	case len(fromStdin) > 1:
		return nil, usagef("only one of --file, --against and --replay can read stdin, and only once")
	case f.top < 0:
		return nil, usagef("--replay-top: got %d, want at least 0", f.top)
	case len(f.against) > 0 && cmd.Flags().Changed("pseudonym-secret-file"):
		return nil, usagef("--pseudonym-secret-file is for the cluster's key records, which --against does not read")
	case (f.domain == "") != (len(f.descriptors) == 0):
		return nil, usagef("--replay-domain and --replay-descriptor need each other")
	case f.domain != "" && (len(f.policies) > 0 || f.plan != ""):
		return nil, usagef("--replay-domain excludes --replay-policy and --replay-plan, because the domain's rules choose them")
	case len(f.policies) == 0 && (len(f.keys) > 0 || f.plan != "" || f.cost != "" && f.domain == ""):
		return nil, usagef("--replay-key, --replay-cost and --replay-plan need --replay-policy")
	case len(f.keys) > 1 && len(f.keys) != len(f.policies):
		return nil, usagef("--replay-key: got %d for %d policies, want one for all or one for each", len(f.keys), len(f.policies))
	case len(f.policies) > fsm.MaxParts || len(f.descriptors) > fsm.MaxParts:
		return nil, usagef("a request can have at most %d policies or descriptors", fsm.MaxParts)
	}
	return f.mapping()
}

func (f *replayFlags) mapping() (_ *trafficlog.Mapping, err error) {
	parse := func(flag, text string) trafficlog.Template {
		t, problem := trafficlog.ParseTemplate(text)
		if problem != nil {
			err = cmp.Or(err, usagef("--%s: %v", flag, problem))
		}
		return t
	}
	// parseField is like parse, but takes a text without braces as the name of a field.
	parseField := func(flag, text string) trafficlog.Template {
		switch {
		case text == "":
			return nil
		case strings.ContainsAny(text, "{}"):
			return parse(flag, text)
		}
		return parse(flag, "{"+text+"}")
	}
	m := &trafficlog.Mapping{Domain: f.domain, Cost: parseField("replay-cost", f.cost), Plan: parseField("replay-plan", f.plan)}
	for i, name := range f.policies {
		c := trafficlog.Charge{Policy: name}
		if len(f.keys) > 0 {
			c.Key = parseField("replay-key", f.keys[min(i, len(f.keys)-1)])
		}
		m.Charges = append(m.Charges, c)
	}
	for _, text := range f.descriptors {
		if _, rest, _ := strings.Cut(text, " "); strings.Contains(strings.Split(rest, ",")[0], "=") {
			return nil, usagef("--replay-descriptor: got %q, want only commas between the entries; write a space in a value as %%20", text)
		}
		var entries []trafficlog.EntryTemplate
		for _, e := range policy.ParseDescriptor(text) {
			if e.Key == "" || e.Value == "" {
				return nil, usagef("--replay-descriptor: got %q, want entries of the form KEY=VALUE or KEY={FIELD}", text)
			}
			entries = append(entries, trafficlog.EntryTemplate{Key: e.Key, Value: parse("replay-descriptor", e.Value)})
		}
		m.Descriptors = append(m.Descriptors, entries)
	}
	return m, err
}

// A boundCheck is a count of a report, with the flag that bounds it.
type boundCheck struct {
	flag, subject string
	bound         *requestBound
	count         int64
}

// exceededBounds returns the bounds on changed decisions that a report exceeds.
func (f *replayFlags) exceededBounds(r *replay.Report) []boundCheck {
	return slices.DeleteFunc([]boundCheck{
		{"max-newly-denied", "newly denied", &f.maxDenied, r.NewlyDenied},
		{"max-newly-allowed", "newly allowed", &f.maxAllowed, r.NewlyAllowed},
	}, func(b boundCheck) bool { return !b.bound.isExceeded(b.count, r.Requests) })
}

// A requestBound is the value of a flag that is a number of requests, such as 100, or a percentage of all
// requests, such as 0.5%. It is empty if there is no bound.
type requestBound string

var requestBoundPattern = regexp.MustCompile(`^(\d+|\d{0,2}\.\d+%|\d{1,2}%|100%)$`)

func (b *requestBound) Set(text string) error {
	if !requestBoundPattern.MatchString(text) {
		return errors.New("want a number of requests such as 100, or a percentage up to 100% such as 0.5%")
	}
	*b = requestBound(text)
	return nil
}

func (b *requestBound) String() string { return string(*b) }
func (*requestBound) Type() string     { return "bound" }
func (b *requestBound) isSet() bool    { return *b != "" }

// isExceeded reports whether n of total requests are more than the bound. It computes with fractions, so
// that a count which equals the bound never exceeds it.
func (b *requestBound) isExceeded(n, total int64) bool {
	number, isPercentage := strings.CutSuffix(string(*b), "%")
	most, ok := new(big.Rat).SetString(number)
	if ok && isPercentage {
		most.Mul(most, big.NewRat(total, 100))
	}
	return ok && big.NewRat(n, 1).Cmp(most) > 0
}
