package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

// doctorFlags are the flags of tkcoord doctor and its subcommands.
type doctorFlags struct{ json, strict bool }

func newDoctorCommand(a *cli) *cobra.Command {
	var f doctorFlags
	cmd := &cobra.Command{
		Use:     "doctor",
		GroupID: groupCluster,
		Short:   "Find the problems of a cluster or a node, and their fixes",
		Long: `Check a cluster, and say what to do about each problem: quorum, sites, nodes,
alarms, recovery holds, clocks, certificates, access, files, refused callers,
gossip keys, disks, memory, backups, versions, parents, and Envoy rules whose
reservations expire. The command changes nothing, needs the role reader, and
also works without a leader or with unreachable nodes.

For a node that does not start, run tkcoord doctor node on its machine.

The exit code is 0 if no check fails, 3 if one does, and 1 if no node could be
reached. With --strict, a warning counts as a failure.`,
		Example: `  tkcoord doctor --addr 192.0.2.1,192.0.2.2,192.0.2.3 --tls-dir certs
  tkcoord doctor --json | jq '.findings[] | select(.severity != "ok")'
  tkcoord doctor node --env-file /etc/tkcoord/tkcoord.env`,
		Args:              unknownCommand,
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE:              func(cmd *cobra.Command, _ []string) error { return a.doctor(cmd, f) },
	}
	cmd.PersistentFlags().BoolVar(&f.json, "json", false, "the same as --output json")
	cmd.PersistentFlags().BoolVar(&f.strict, "strict", false, "exit with 3 also if there is only a warning")
	cmd.AddCommand(newDoctorNodeCommand(a, &f), newDoctorRefusedCommand(a, &f))
	return cmd
}

func (a *cli) doctor(cmd *cobra.Command, f doctorFlags) error {
	var d diagnosis
	c, err := a.connect(cmd)
	if _, invalid := errors.AsType[usageError](err); invalid {
		return err
	}
	reached := false
	if err != nil {
		d.addError(checkConnection, "", err, "Check the files that the --tls flags name.")
	} else {
		defer c.Close()
		reached = d.examineCluster(cmd.Context(), c)
	}
	if files, err := a.opts.tls.files(); err == nil && reached {
		d.examineOwnCertificate(files)
	}
	err = a.showDiagnosis(cmd.Context(), &d, f)
	if !reached && errors.Is(err, errNo) {
		return errors.New("no node could be checked")
	}
	return err
}

// These are the names of the checks. Scripts rely on them.
const (
	checkConnection   = "connection"
	checkSettings     = "settings"
	checkData         = "data"
	checkPorts        = "ports"
	checkQuorum       = "quorum"
	checkSites        = "sites"
	checkNodes        = "nodes"
	checkAlarms       = "alarms"
	checkHolds        = "holds"
	checkClocks       = "clocks"
	checkCertificates = "certificates"
	checkAccess       = "access"
	checkFiles        = "files"
	checkRefused      = "refused"
	checkGossip       = "gossip"
	checkDisk         = "disk"
	checkMemory       = "memory"
	checkBackups      = "backups"
	checkJournal      = "journal"
	checkVersions     = "versions"
	checkParents      = "parents"
	checkEnvoy        = "envoy"
)

// These are the severities of a finding. A warning needs attention, and a failure affects the service
// or is about to.
const (
	severityOK   = "ok"
	severityWarn = "warn"
	severityFail = "fail"
)

// A finding is one result of a check.
type finding struct {
	Check    string `json:"check"`
	Severity string `json:"severity"`
	Node     string `json:"node"` // a node's name or address; empty for the cluster as a whole
	Summary  string `json:"summary"`
	Advice   string `json:"advice"` // empty if the severity is ok
}

// A diagnosis is the output of tkcoord doctor.
type diagnosis struct {
	Failures int       `json:"failures"`
	Warnings int       `json:"warnings"`
	Findings []finding `json:"findings"`
}

func (d *diagnosis) add(f finding) {
	if slices.Contains(d.Findings, f) {
		return
	}
	d.Findings = append(d.Findings, f)
	switch f.Severity {
	case severityFail:
		d.Failures++
	case severityWarn:
		d.Warnings++
	}
}

func (d *diagnosis) fail(check, node, summary, advice string) {
	d.add(finding{check, severityFail, node, summary, advice})
}

func (d *diagnosis) warn(check, node, summary, advice string) {
	d.add(finding{check, severityWarn, node, summary, advice})
}

// pass records that a check has found nothing wrong, unless the check has a finding already.
func (d *diagnosis) pass(check, summary string) {
	if !slices.ContainsFunc(d.Findings, func(f finding) bool { return f.Check == check }) {
		d.add(finding{Check: check, Severity: severityOK, Summary: summary})
	}
}

// addError adds a failure for err. The advice is the hint of err, or fallback if err has none.
func (d *diagnosis) addError(check, node string, err error, fallback string) {
	if hints := hintsOf(err); len(hints) > 0 {
		d.fail(check, node, messageWithoutHints(err), sentence(strings.Join(hints, "; ")))
		return
	}
	d.fail(check, node, err.Error(), fallback)
}

// sentence turns the hint of an error into a sentence.
func sentence(hint string) string { return strings.ToUpper(hint[:1]) + hint[1:] + "." }

// showDiagnosis prints d, and returns errNo if the exit code should report a problem.
func (a *cli) showDiagnosis(ctx context.Context, d *diagnosis, f doctorFlags) (err error) {
	if ctx.Err() != nil { // The findings would blame the nodes for the interruption.
		return errInterrupted
	}
	order := []string{severityOK, severityWarn, severityFail} // The worst comes last, next to the prompt.
	slices.SortStableFunc(d.Findings, func(x, y finding) int { return slices.Index(order, x.Severity) - slices.Index(order, y.Severity) })
	if f.json || a.opts.output == formatJSON {
		err = writeJSON(a.stdout, d)
	} else {
		err = d.write(a.stdout)
	}
	if err == nil && (d.Failures > 0 || f.strict && d.Warnings > 0) {
		return errNo
	}
	return err
}

func (d *diagnosis) write(w io.Writer) error {
	var b strings.Builder
	for _, f := range d.Findings {
		severity, summary := f.Severity, f.Summary
		if severity != severityOK {
			severity = strings.ToUpper(severity)
		}
		if f.Node != "" {
			summary = f.Node + ": " + summary
		}
		b.WriteString(wrapText("", fmt.Sprintf("%-4s  %-12s  %s", severity, f.Check, oneLine(summary))))
		if f.Advice != "" {
			b.WriteString(wrapText("    ", "-> "+oneLine(f.Advice)))
		}
	}
	if _, err := fmt.Fprintf(w, "%s\n%s, %s\n", &b, pluralize(d.Failures, "failure"), pluralize(d.Warnings, "warning")); err != nil {
		return fmt.Errorf("write the output: %w", err)
	}
	return nil
}
