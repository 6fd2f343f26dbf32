package cli

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/internal/policyset"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/transport"
)

// These are the default lifetimes. An authority outlasts many certificates, because replacing it
// takes a change on every node and client.
const (
	authorityDays   = 3653 // ten years
	certificateDays = 365
)

// certFlags are the flags of the subcommands of tkcoord cert.
type certFlags struct {
	dir     string
	cluster string
	days    int
	hosts   []string
	policy  []string
}

func newCertCommand(a *cli) *cobra.Command {
	f := &certFlags{dir: ".", cluster: transport.DefaultNodeConfig().Cluster, days: certificateDays}
	cmd := newGroupCommand("cert", "Issue and revoke certificates", newCertCACommand(a, f), newCertNodeCommand(a, f),
		newCertRoleCommand(a, f, access.Operator, "Issue a certificate for an operator"),
		newCertRoleCommand(a, f, access.Reader, "Issue a certificate for read-only access"),
		newCertRoleCommand(a, f, access.Client, "Issue a certificate for an application that checks limits"),
		newCertRoleCommand(a, f, access.Edge, "Issue a certificate for an edge or a program with the Go SDK"),
		newCertRoleCommand(a, f, access.Support, "Issue a certificate for staff who manage customers' keys"),
		newCertRoleCommand(a, f, access.Gateway, "Issue a certificate for the relay of Envoy Gateway"),
		newCertRevokeCommand(a, f), newCertConnectedCommand(a))
	cmd.GroupID = groupCluster
	cmd.Long = `Create certificates for trying out TLS, or for a cluster that has no other
certificate authority. The authority's key is stored unencrypted in the
directory. If that is not acceptable, issue the certificates with your own
authority. A node's certificate must contain the name NODE.CLUSTER.tkcoord and
the addresses that clients dial. Every other certificate contains a URI with its
role, such as tkcoord://CLUSTER/operator.

An existing certificate is replaced. Unless flags override them, the new
certificate keeps the old one's cluster, hosts (for a node) and policies (for
the roles that have them). The old certificate stays valid until it expires or
is revoked, so revoke it before you replace its file.`
	cmd.Example = `  tkcoord cert ca --dir certs
  tkcoord cert node n1 --dir certs --host 192.0.2.1,n1.example.com
  tkcoord cert operator ops --dir certs
  tkcoord status --tls-dir certs --addr 192.0.2.1`
	p := cmd.PersistentFlags()
	p.StringVar(&f.dir, "dir", f.dir, "`directory` of the certificate authority; new files are written there")
	p.IntVar(&f.days, "days", f.days, "days for which the certificate is valid, capped by the authority's expiry")
	p.StringVar(&f.cluster, "cluster", f.cluster, "`name` of the cluster that the certificate is for")
	_ = cmd.MarkPersistentFlagDirname("dir")
	return cmd
}

func newCertCACommand(a *cli, f *certFlags) *cobra.Command {
	var days int
	cmd := &cobra.Command{
		Use:               "ca",
		Short:             "Create a certificate authority: ca.pem and ca-key.pem",
		Example:           "  tkcoord cert ca --dir certs",
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			f.days = days
			if err := f.resolve(a, cmd); err != nil {
				return err
			}
			err := ca.Create(f.dir, f.validity())
			if errors.Is(err, os.ErrExist) {
				return hint(err, "the existing authority is kept: replacing it would invalidate all certificates")
			}
			if err != nil {
				return err
			}
			return a.showFiles(filepath.Join(f.dir, "ca.pem"), filepath.Join(f.dir, "ca-key.pem"), f.validity())
		},
	}
	cmd.Flags().IntVar(&days, "days", authorityDays, "days for which the authority is valid; no certificate outlasts it")
	return cmd
}

func newCertNodeCommand(a *cli, f *certFlags) *cobra.Command {
	cmd := newIssueCommand(a, f, "node", "Issue a certificate for a node", ca.IssueNode)
	cmd.Long = cmd.Short + ".\nThe command writes node-NAME.pem and node-NAME-key.pem into --dir."
	cmd.Example = "  tkcoord cert node n1 --dir certs --host 192.0.2.1,n1.example.com"
	cmd.Flags().StringSliceVar(&f.hosts, "host", nil, "DNS `names` and IP addresses at which clients reach the node, besides localhost")
	return cmd
}

// newCertRoleCommand returns the command that issues a client certificate with role r.
func newCertRoleCommand(a *cli, f *certFlags, r access.Role, short string) *cobra.Command {
	cmd := newIssueCommand(a, f, string(r), short, func(req ca.Request) (pki.Files, error) {
		req.Role = r
		if err := r.CheckConfinement(req.Policies); err != nil {
			return pki.Files{}, usagef("--policy: %w", err)
		}
		return ca.IssueClient(req)
	})
	cmd.Long = short + ".\nThe command writes client-NAME.pem and client-NAME-key.pem into --dir."
	cmd.Example = fmt.Sprintf("  tkcoord cert %s ann --dir certs --cluster prod", r)
	if r == access.Gateway {
		cmd.Example = "  tkcoord cert gateway main --dir certs --policy 'envoy-gateway:main:*'"
		cmd.Flags().StringSliceVar(&f.policy, "policy", nil,
			"`names` of the policies that the certificate may change, where a trailing * matches any suffix; required")
	} else if r.CanBeConfined() {
		cmd.Example += "\n  tkcoord cert " + string(r) + " shop --dir certs --cluster prod --policy 'orders,login-*'"
		cmd.Flags().StringSliceVar(&f.policy, "policy", nil,
			"`names` of the policies that the certificate may use, where a trailing * matches any suffix; the default is all policies")
	}
	return cmd
}

func newIssueCommand(a *cli, f *certFlags, use, short string, issue func(ca.Request) (pki.Files, error)) *cobra.Command {
	return &cobra.Command{
		Use:               use + " NAME",
		Short:             short,
		Args:              wantArgs(1, 1, "one NAME"),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := f.resolve(a, cmd); err != nil {
				return err
			}
			req := ca.Request{Dir: f.dir, Cluster: f.cluster, Name: args[0], Hosts: f.hosts, Policies: f.policy, Validity: f.validity()}
			inheritFromExisting(cmd, &req, access.Role(use))
			if authority, err := readCertificate(filepath.Join(f.dir, "ca.pem")); err == nil && time.Now().After(authority.NotAfter) {
				return hint(fmt.Errorf("the authority expired at %s", formatSeconds(authority.NotAfter.UnixMilli())), replaceAuthorityHint)
			}
			files, err := issue(req)
			if errors.Is(err, os.ErrNotExist) {
				return hint(err, "create an authority first: tkcoord cert ca --dir %s", f.dir)
			}
			if err != nil {
				return err
			}
			return a.showFiles(files.Cert, files.Key, f.validity())
		},
	}
}

// resolve completes and validates the global options, and validates f.
func (f *certFlags) resolve(a *cli, cmd *cobra.Command) error {
	if err := a.opts.resolve(cmd); err != nil {
		return err
	}
	if f.days < 1 || f.days > 36_500 {
		return usagef("--days: got %d, want 1 to 36500", f.days)
	}
	return parsePolicyFlag(cmd, f.policy)
}

// parsePolicyFlag validates the names of --policy and trims them in place. It refuses a --policy without a name, which would
// otherwise allow all policies.
func parsePolicyFlag(cmd *cobra.Command, names []string) (err error) {
	if cmd.Flags().Changed("policy") && len(names) == 0 {
		names = []string{""}
	}
	for i, text := range names {
		names[i], err = policyset.ParseName(text)
		if err != nil {
			return usagef("--policy: %w", err)
		}
	}
	return nil
}

func (f *certFlags) validity() time.Duration { return time.Duration(f.days) * 24 * time.Hour }

// replaceAuthorityHint is the advice for an authority that has expired or expires soon.
const replaceAuthorityHint = "replace the authority, see Certificates in docs/operators/operations.md"

// showFiles prints the paths of the certificate and the key that were written, and when the
// certificate expires. It warns on stderr if the certificate lasts less than the requested validity.
func (a *cli) showFiles(cert, key string, validity time.Duration) error {
	written, err := readCertificate(cert)
	if err != nil {
		return err
	}
	left, expires := time.Until(written.NotAfter), written.NotAfter.UnixMilli()
	shortened := left < validity-time.Hour
	if shortened {
		fmt.Fprint(a.stderr, wrapText("", fmt.Sprintf("warning: the certificate lasts only %s instead of %s, because its authority "+
			"expires at %s. For more, %s.", approximately(left), approximately(validity), formatSeconds(expires), replaceAuthorityHint)))
	}
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, struct {
			Cert      string `json:"cert"`
			Key       string `json:"key"`
			ExpiresMs int64  `json:"expires_ms"`
			Shortened bool   `json:"shortened"` // by the authority's expiry
		}{cert, key, expires, shortened})
	}
	return a.print("wrote %s and %s\nvalid until %s (%s)\n", cert, key, formatSeconds(expires), approximately(left))
}
