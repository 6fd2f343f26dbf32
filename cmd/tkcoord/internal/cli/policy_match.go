package cli

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/envoy/descriptor"
)

func newPolicyMatchCommand(a *cli) *cobra.Command {
	var unit string
	cmd := &cobra.Command{
		Use:   "match DOMAIN KEY=VALUE...",
		Short: "Show the policy and key that count a descriptor of Envoy",
		Long: `Show which rule of an Envoy domain matches a descriptor, and the policy and key
under which the descriptor is counted. The 'tkcoord key' commands take these.

Give each entry of the descriptor as one argument, in Envoy's order and without
any escaping. A descriptor that brings its own limit may be counted elsewhere:
give the unit of that limit with --unit.

The exit code is 3 if no policy counts the descriptor.`,
		Example: `  tkcoord policy match edge user=ann
  tkcoord policy match edge path=/login remote_address=192.0.2.1
  tkcoord policy match edge user=ann --unit day`,
		Args:              wantArgs(2, -1, "DOMAIN KEY=VALUE..."),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			entries, err := parseEntries(args[1:])
			if err != nil {
				return err
			}
			override, known := policy.UnitNamed(strings.ToLower(unit))
			if unit != "" && !known {
				return usagef("--unit: got %q, want second, minute, hour, day, week, month or year", unit)
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			res, err := getPolicies(cmd.Context(), c)
			if err != nil {
				return err
			}
			all, err := policiesFromProto(res)
			if err != nil {
				return err
			}
			match, err := matchDescriptor(all, args[0], entries, override)
			if err != nil {
				return err
			}
			if match.Policy == "" && !match.Denied && slices.ContainsFunc(entries, looksLikeSeveralEntries) {
				fmt.Fprintln(a.stderr, "warning: a comma is part of the value; separate the entries with spaces")
			}
			return a.showMatch(match)
		},
	}
	cmd.Flags().StringVar(&unit, "unit", "", "the `unit` of the limit that the descriptor brings, such as minute")
	return cmd
}

// parseEntries parses arguments of the form KEY=VALUE.
func parseEntries(args []string) (d policy.Descriptor, err error) {
	for _, arg := range args {
		key, value, ok := strings.Cut(arg, "=")
		if !ok || key == "" {
			return nil, usagef("got %q, want an entry of the descriptor as KEY=VALUE", arg)
		}
		d = append(d, policy.Entry{Key: key, Value: value})
	}
	return d, nil
}

// looksLikeSeveralEntries reports whether e was given in the form a=b,c=d.
func looksLikeSeveralEntries(e policy.Entry) bool {
	_, rest, _ := strings.Cut(e.Value, ",")
	return strings.Contains(rest, "=")
}

// A matchReport is the JSON output of tkcoord policy match.
type matchReport struct {
	// Rule is the descriptor of the matching rule. It is empty if none matches, and with --unit.
	Rule string `json:"rule"`
	// Policy and Key are empty if no policy counts the descriptor.
	Policy string `json:"policy"`
	Key    string `json:"key"`
	// Plan and Limit are those of the rule, if it has any.
	Plan  string `json:"plan,omitempty"`
	Limit int64  `json:"limit,omitempty"`
	// ReserveForMs is the reserveFor of the rule, if it has one.
	ReserveForMs int64 `json:"reserve_for_ms,omitempty"`
	// Denied is true if the rule denies all requests.
	Denied bool `json:"denied,omitempty"`
}

// matchDescriptor looks up d in the rules of a domain. override is the unit of the limit that d brings,
// or zero.
func matchDescriptor(all []policy.Policy, domain string, d policy.Descriptor, override policy.Unit) (matchReport, error) {
	if !slices.ContainsFunc(all, func(p policy.Policy) bool { return p.Kind == policy.Domain && p.EnvoyDomain() == domain }) {
		return matchReport{}, hint(fmt.Errorf("the domain %q has no rules, so its requests are not limited", domain),
			"'tkcoord policy get' shows each domain as a policy whose name ends in a slash")
	}
	policies := make(map[string]*policy.Policy, len(all))
	for i := range all {
		policies[all[i].Name] = &all[i]
	}
	table := descriptor.NewTable(domain, policies)
	if override.Period != 0 {
		name, key := table.FindOverride(d, override.Period)
		return matchReport{Policy: name, Key: key}, nil
	}
	i, key := table.Find(d)
	if i < 0 {
		return matchReport{}, nil
	}
	r := table.Rules()[i]
	if r.Policy == "" {
		key = ""
	}
	return matchReport{
		Rule: r.Descriptor.String(), Policy: r.Policy, Key: key, Plan: r.Plan, Limit: r.Limit,
		ReserveForMs: int64(r.ReserveFor), Denied: r.Deny != 0,
	}, nil
}

// showMatch writes m to stdout in the selected output format. It returns errNo if m has no policy.
func (a *cli) showMatch(m matchReport) (err error) {
	var t table
	switch {
	case m.Policy != "":
		t.row("POLICY", "KEY", "RULE")
		rule := m.Rule
		if m.Plan != "" {
			rule += " with the plan " + m.Plan
		} else if m.Limit != 0 {
			rule += " with the limit " + strconv.FormatInt(m.Limit, 10)
		}
		if m.ReserveForMs != 0 {
			rule += fmt.Sprint(", reserved for up to ", time.Duration(m.ReserveForMs)*time.Millisecond)
		}
		t.row(m.Policy, m.Key, rule)
	case m.Denied:
		t.row(fmt.Sprintf("The rule %s denies all requests, and counts none.", m.Rule))
	case m.Rule != "":
		t.row(fmt.Sprintf("The rule %s allows all requests, and counts none.", m.Rule))
	default:
		t.row("No rule matches, so all requests are allowed.")
	}
	if a.opts.output == formatJSON {
		err = writeJSON(a.stdout, m)
	} else {
		err = t.write(a.stdout)
	}
	if err == nil && m.Policy == "" {
		return errNo
	}
	return err
}
