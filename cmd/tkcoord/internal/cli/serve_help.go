package cli

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// A flagGroup is a section in the help of a command. flags has the names of its flags, in the order in which they are shown.
type flagGroup struct {
	title string
	flags []string
}

// serveFlagGroups begins with what a standalone node needs, and ends with what few operators ever change.
var serveFlagGroups = []flagGroup{
	{"Flags for one node", []string{
		"standalone", "policies", "data", "api", "grpc", "tls-cert", "tls-key", "backup-dir", "config", "help",
	}},
	{"Tokens and access", []string{
		"app-token-file", "billing-token-file", "edge-token-file", "operator-token-file", "callers", "roles", "api-hosts",
		"tls-deny-list", "tls-terminated-by-proxy", "accept-plaintext", "fleet-secret-file", "monitor-secret-file", "insecure",
	}},
	{"Envoy and outages", []string{"envoy", "envoy-insecure", "fail", "shutdown-delay"}},
	{"Logs, metrics and records", []string{
		"log-level", "log-format", "http", "otlp-endpoint", "monitor", "pprof", "journal", "backup-every", "backup-keep",
	}},
	{"A cluster", []string{"node-id", "cluster", "join", "advertise", "raft", "gossip", "gossip-key-file", "tls-ca", "site", "non-voter"}},
	{"A region", []string{"parent", "parent-ca", "parent-token-file"}},
	{"Bounds on memory and load", []string{
		"memory", "max-connections", "max-streams", "max-monitor-streams", "max-waiters", "max-scans", "max-request-bytes",
		"max-queue-delay", "disk-reserve",
	}},
}

// otherFlagsTitle is the title of the flags that no group of serveFlagGroups names.
const otherFlagsTitle = "Tuning of Raft and storage"

// printServeUsage is the usage function of tkcoord serve. It leaves out the global flags, which configure clients.
func printServeUsage(cmd *cobra.Command) error {
	var text strings.Builder
	fmt.Fprintf(&text, "Usage:\n  %s\n\nExamples:\n%s\n", cmd.UseLine(), cmd.Example)
	flags, others := cmd.LocalFlags(), flagGroup{title: otherFlagsTitle}
	flags.VisitAll(func(f *pflag.Flag) {
		if !slices.ContainsFunc(serveFlagGroups, func(g flagGroup) bool { return slices.Contains(g.flags, f.Name) }) {
			others.flags = append(others.flags, f.Name)
		}
	})
	for _, group := range append(slices.Clone(serveFlagGroups), others) {
		section := &pflag.FlagSet{} // Unlike the result of NewFlagSet, it does not sort its flags.
		for _, name := range group.flags {
			if f := flags.Lookup(name); f != nil { // cobra adds --help only when it executes the command.
				section.AddFlag(f)
			}
		}
		fmt.Fprintf(&text, "\n%s:\n%s", group.title, section.FlagUsagesWrapped(80))
	}
	_, err := fmt.Fprint(cmd.OutOrStderr(), text.String())
	return err
}
