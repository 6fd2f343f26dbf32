package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/nodeclient"
	"github.com/tkcoord/tkcoord/policy/policyproto"
)

// clusterOptions are the settings with which a cluster is bootstrapped.
type clusterOptions struct {
	maxLeaseTTL, sessionIdle time.Duration
	drift, slew              int64
	auditRecords, auditBytes int64
	// maxStateSize is 0 if the nodes derive the maximum size from their memory.
	maxStateSize byteSize
}

func defaultClusterOptions() clusterOptions {
	s := fsm.DefaultSettings()
	return clusterOptions{
		maxLeaseTTL: time.Duration(s.MaxLeaseTTL) * time.Millisecond,
		sessionIdle: time.Duration(s.SessionIdle) * time.Millisecond,
		drift:       int64(s.Rates.Drift), slew: int64(s.Rates.Slew),
		auditRecords: int64(s.MaxAudits), auditBytes: int64(s.MaxAuditBytes),
	}
}

func (o *clusterOptions) register(f *pflag.FlagSet) {
	f.DurationVar(&o.maxLeaseTTL, "max-lease-ttl", o.maxLeaseTTL, "maximum time for which an edge may spend a grant without renewing it")
	f.DurationVar(&o.sessionIdle, "session-idle", o.sessionIdle, "how long an edge may be idle before its session expires")
	f.Int64Var(&o.drift, "clock-drift-ppm", o.drift, "maximum error in the rate of any machine's clock, in ppm")
	f.Int64Var(&o.slew, "clock-slew-ppm", o.slew, "maximum rate at which the cluster clock slews towards the wall clocks, in ppm")
	f.Int64Var(&o.auditRecords, "audit-records", o.auditRecords, "how many audit records of each kind to keep, see tkcoord audit")
	f.Int64Var(&o.auditBytes, "audit-bytes", o.auditBytes, "maximum total size of each kind of audit record, in bytes")
	f.Var(&o.maxStateSize, maxStateSizeFlag,
		"the maximum `size` of the records of all keys and callers; the default suits the node with the least memory")
}

func (o *clusterOptions) validate() error {
	var errs []error
	want := func(ok bool, flag string, value any, text string) {
		if !ok {
			errs = append(errs, fmt.Errorf("--%s: got %v, want %s", flag, value, text))
		}
	}
	want(o.maxLeaseTTL >= 100*time.Millisecond && o.maxLeaseTTL <= 24*time.Hour, "max-lease-ttl", o.maxLeaseTTL, "100ms to 24h")
	want(o.sessionIdle >= 2*o.maxLeaseTTL && o.sessionIdle <= 30*24*time.Hour, "session-idle", o.sessionIdle,
		"twice --max-lease-ttl to 720h")
	want(o.drift >= 0 && o.drift <= int64(clock.MaxRate), "clock-drift-ppm", o.drift, fmt.Sprintf("0 to %d", clock.MaxRate))
	want(o.slew >= 0 && o.slew <= int64(clock.MaxRate), "clock-slew-ppm", o.slew, fmt.Sprintf("0 to %d", clock.MaxRate))
	want(o.auditRecords >= 100 && o.auditRecords <= 1_000_000, "audit-records", o.auditRecords, "100 to 1000000")
	want(o.auditBytes >= 1<<20 && o.auditBytes <= 1<<30, "audit-bytes", o.auditBytes, "1048576 to 1073741824")
	if o.maxStateSize != 0 {
		errs = append(errs, validateMaxStateSize(o.maxStateSize))
	}
	return errors.Join(errs...)
}

func (o *clusterOptions) toProto() *tkcoordv1.ClusterSettings {
	return &tkcoordv1.ClusterSettings{
		MaxLeaseTtlMs: o.maxLeaseTTL.Milliseconds(), SessionIdleMs: o.sessionIdle.Milliseconds(),
		ClockDriftPpm: o.drift, ClockSlewPpm: o.slew,
		AuditRecords: o.auditRecords, AuditBytes: o.auditBytes, MaxStateBytes: int64(o.maxStateSize),
	}
}

// bootstrapTimeout is the default timeout of tkcoord init. It allows for nodes that are still
// starting, and for the first election.
const bootstrapTimeout = 30 * time.Second

func newInitCommand(a *cli) *cobra.Command {
	o := defaultClusterOptions()
	var files []string
	var strict, local bool
	var until string
	cmd := &cobra.Command{
		Use:     "init HOST:PORT...",
		Short:   "Bootstrap a new cluster",
		GroupID: groupCluster,
		Long: `Bootstrap a cluster from the nodes at these gRPC addresses. The nodes must be
running and have empty data directories. Name one node, or three to tolerate one
failure. Run this once for each cluster. Nodes that are started later with
--join are added automatically. A node with --standalone bootstraps itself.

Nothing is changed unless every named node responds, is empty, and sees no node
of an existing cluster. It is therefore safe to run the command again: if the
nodes already form a cluster, it only reports that.

Automation that may run the command again must give --until. After that time the
command only checks that the cluster exists, so that it cannot replace a cluster
that has lost its data with an empty one.

The settings below apply to the whole cluster. Only the maximum state size can
be changed later, with 'tkcoord operator bounds set'. This command ignores
--addr.`,
		Example: `  tkcoord init 192.0.2.1:7700 192.0.2.2:7700 192.0.2.3:7700 \
      --policies limits.yaml --tls-dir tls
  tkcoord init 127.0.0.1`,
		Args:              wantArgs(1, -1, "the gRPC addresses of the first nodes"),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := o.validate(); err != nil {
				return usageError{err}
			}
			nodes, err := parseNodeAddresses(args)
			if err != nil {
				return err
			}
			req := &tkcoordv1.BootstrapRequest{Nodes: nodes, Settings: o.toProto(), LocalPolicies: local}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			if len(files) > 0 {
				policies, err := a.readPolicies(cmd.Context(), files, strict)
				if err != nil {
					return err
				}
				for i := range policies {
					req.Policies = append(req.Policies, policyproto.ToProto(policies[i]))
				}
			}
			c.addrs = req.Nodes
			if c.hasDefaultTimeout {
				c.timeout = bootstrapTimeout
			}
			if cmd.Flags().Changed("until") {
				return a.bootstrapUntil(cmd.Context(), c, req, until)
			}
			return a.bootstrap(cmd.Context(), c, req)
		},
	}
	cmd.Flags().StringArrayVar(&files, "policies", nil, "`file` or directory with the initial policies, - for stdin; may be repeated")
	cmd.Flags().BoolVar(&local, "local", false, "in a region: confirm that --policies count only the requests of this region")
	cmd.Flags().StringVar(&until, "until", "", "bootstrap only before this `time`, in RFC 3339, or until the end of this date in UTC")
	registerStrict(cmd.Flags(), "strict-policies", &strict)
	o.register(cmd.Flags())
	return cmd
}

// parseNodeAddresses completes the addresses with the default port, and rejects repeated ones.
func parseNodeAddresses(args []string) (nodes []string, err error) {
	for _, arg := range args {
		at, err := nodeclient.ParseAddress(arg)
		if err != nil {
			return nil, usageError{err}
		}
		if slices.Contains(nodes, at) {
			return nil, usagef("%s is named twice: name each node once", at)
		}
		nodes = append(nodes, at)
	}
	return nodes, nil
}

func (a *cli) bootstrap(ctx context.Context, c *client, req *tkcoordv1.BootstrapRequest) error {
	stopNotice := a.notifyIfSlow("waiting until all %d nodes respond and see each other ...", len(req.Nodes))
	res, err := callCluster(ctx, c, retrySafe,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.BootstrapResponse, error) {
			return tkcoordv1.NewAdminClient(conn).Bootstrap(ctx, req)
		})
	stopNotice()
	if err != nil {
		return err
	}
	if !res.AlreadyBootstrapped {
		awaitServing(ctx, c)
		defer a.warnOfSmallNodes(ctx, c, res.MaxStateBytes)
	}
	return a.showBootstrapped(res.ClusterId, res.NodeIds, res.AlreadyBootstrapped)
}

// showBootstrapped prints the result of tkcoord init. existed is true if the command changed nothing.
func (a *cli) showBootstrapped(clusterID string, nodeIDs []string, existed bool) error {
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, struct {
			ClusterID string   `json:"cluster_id"`
			Nodes     []string `json:"nodes"`
			Before    bool     `json:"already_bootstrapped"`
		}{clusterID, nodeIDs, existed})
	}
	nodes := strings.Join(nodeIDs, ", ")
	if existed {
		return a.print("nothing to do: cluster %s of %s is already initialized\n", clusterID, nodes)
	}
	advice := ""
	if len(nodeIDs) == 2 {
		// One node of two is not a majority, so the survivor could not even add a replacement.
		advice = "if either of the two loses its disk the cluster is lost: start a third node with --join\n"
	}
	return a.print("initialized cluster %s of %s\n%s", clusterID, nodes, advice)
}

// notifyIfSlow prints a message to stderr after two seconds, if stderr is a terminal. The caller
// must call end when the slow operation has finished, which cancels the message.
func (a *cli) notifyIfSlow(format string, args ...any) (end func()) {
	if !isTerminal(a.stderr) {
		return func() {}
	}
	over, done := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		select {
		case <-over:
		case <-time.After(2 * time.Second):
			fmt.Fprintf(a.stderr, format+"\n", args...)
		}
	}()
	return func() { close(over); <-done }
}

// awaitServing waits up to 10 s until every node of a new cluster is serving, so that the user's
// next command succeeds. A slower node is not an error: tkcoord status reports it.
func awaitServing(ctx context.Context, c *client) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	for ctx.Err() == nil {
		if !slices.ContainsFunc(statusOfEach(ctx, c, c.addrs), func(s statusResult) bool { return !s.res.GetDeciding() }) {
			return
		}
		select {
		case <-ctx.Done():
		case <-time.After(50 * time.Millisecond):
		}
	}
}
