package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/policyproto"
)

func newPolicyApplyCommand(a *cli) *cobra.Command {
	var flags previewFlags
	var consent consentFlags
	cmd := &cobra.Command{
		Use:   "apply -f FILE",
		Short: "Apply the policies of a file to a cluster",
		Long: `Apply the policies of a file to a cluster, in one atomic change.

` + consentHelp + `

If the cluster's policies change after the preview was made, nothing is applied.
Policies that are not in the file are kept unless --prune is given.

` + severalFilesHelp + `

` + localHelp + `

A key that is unknown or has no effect is an error. In a file of ThrottleKit, it
causes only a warning, unless --strict is given.`,
		Example: `  tkcoord policy apply -f limits.yaml
  tkcoord policy apply -f limits.yaml --prune --yes
  tkcoord policy apply -f limits.yaml -f policies.d
  tkcoord policy apply -f .throttlekit.yaml --strict
  tkcoord policy apply -f eu-only.yaml --local --addr eu-1:7700
  generate-limits | tkcoord policy apply -f -`,
		Args:              refuseFileArgs,
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if slices.Contains(flags.files, stdinPath) && !consent.yes && a.isInteractive() {
				return usagef("-f - reads stdin, so the command cannot ask for confirmation: add --yes")
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			p, err := a.preview(cmd.Context(), c, flags)
			if err != nil {
				return err
			}
			return a.applyPreview(cmd.Context(), c, p, consent)
		},
	}
	flags.register(cmd)
	consent.register(cmd)
	return cmd
}

// applyPreview prints a preview and applies it. Unless --yes is given, it first asks for confirmation. Without
// a terminal, only a destructive preview needs one.
func (a *cli) applyPreview(ctx context.Context, c *client, p *preview, consent consentFlags) error {
	p.forgetUsage, p.message = consent.forgetUsage, consent.message
	needsConfirmation := !consent.yes && p.hasChanges() && (a.isInteractive() || p.isDestructive())
	quiet := a.opts.output == formatJSON
	if !quiet {
		if err := p.write(a.stdout); err != nil {
			return err
		}
	} else if needsConfirmation {
		if err := p.write(a.stderr); err != nil {
			return err
		}
	}
	if err := p.checkConsent(); err != nil {
		return err
	}
	if needsConfirmation {
		if err := a.confirm(ctx, consent.yes, "Apply this?"); err != nil {
			return err
		}
	}
	if p.hasChanges() {
		if err := p.send(ctx, c); err != nil {
			return err
		}
	}
	switch {
	case quiet:
		return writeJSON(a.stdout, p.report())
	case p.Applied:
		return a.print("applied: the policies are at version %d\n", p.NewVersion)
	default:
		return a.print("nothing to change\n")
	}
}

// send asks the cluster to apply the preview, provided that the policies are still at p.Version.
func (p *preview) send(ctx context.Context, c *client) error {
	req := p.request()
	res, err := scanCluster(ctx, c, retryUnsafe,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.ApplyPoliciesResponse, error) {
			return tkcoordv1.NewAdminClient(conn).ApplyPolicies(ctx, req)
		})
	switch {
	case errors.Is(err, errPoliciesChanged):
		return hint(fmt.Errorf("nothing was applied: %w", err), "the preview was made on version %d: run the command again for a new one",
			p.Version)
	case errors.Is(err, errUnknownOutcome):
		return hint(err, "run the command again: the change was made completely or not at all")
	case err != nil:
		return fmt.Errorf("nothing was applied: %w", err)
	}
	p.Applied, p.NewVersion = true, res.Version
	return nil
}

func (p *preview) request() *tkcoordv1.ApplyPoliciesRequest {
	// NB: the version is 0 before the first policy exists, and an ExpectVersion of 0 matches any
	// version.
	req := &tkcoordv1.ApplyPoliciesRequest{ExpectVersion: p.Version, Local: p.Local, ForgetUsage: p.forgetUsage}
	req.Message, req.RollbackTo = p.message, p.RollbackTo
	for _, c := range p.Changes {
		switch c.Kind {
		case policy.Add, policy.Update:
			req.Put = append(req.Put, policyproto.ToProto(c.New))
		case policy.Delete:
			req.Delete = append(req.Delete, c.Name)
		case policy.Unchanged:
		}
	}
	return req
}
