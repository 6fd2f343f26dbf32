package main

import (
	"fmt"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/jepsen/mutant"
	"github.com/tkcoord/tkcoord/jepsen/nemesis"
	"github.com/tkcoord/tkcoord/jepsen/run"
	"github.com/tkcoord/tkcoord/jepsen/workload"
)

func newListCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "List workloads, standard scenarios, mutants and nemeses",
		Long: `List shows what there is with what it does. Names of nemeses joined by plus signs
are a combination: kill-leader+link-delay. In a workload with regions a nemesis
hits the root, and with region- before its name it hits one region.`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			t := tabwriter.NewWriter(c.OutOrStdout(), 0, 0, 2, ' ', 0)
			for _, w := range slices.Concat(workload.Workloads(), workload.InvoiceWorkloads(), workload.BlackBoxWorkloads()) {
				fmt.Fprintf(t, "workload\t%s\t%s\n", w.Name, w.Description)
			}
			for _, s := range run.CI() {
				fmt.Fprintf(t, "scenario\t%s\t%s with %s\n", s.Name, s.Workload, strings.Join(s.Nemeses, ", "))
			}
			for _, p := range run.Mutants() {
				bug, _ := mutant.Find(p.Name)
				fmt.Fprintf(t, "mutant\t%s\t%s\n", p.Scenario.Name, bug.About)
			}
			for _, n := range slices.Concat(nemesis.All(), nemesis.OverRegions(), nemesis.OverSites()) {
				fmt.Fprintf(t, "nemesis\t%s\t%s", n.Name, n.Description)
				for _, need := range n.Needs {
					fmt.Fprintf(t, " (needs %s)", need)
				}
				fmt.Fprintln(t)
			}
			return t.Flush()
		},
	}
}
