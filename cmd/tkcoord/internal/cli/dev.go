package cli

import (
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/journal"
	"github.com/tkcoord/tkcoord/transport"
)

//go:embed samples.yaml
var samplePolicies []byte

// devLoopback is the address at which the nodes of a development cluster reach each other.
var devLoopback = netip.AddrFrom4([4]byte{127, 0, 0, 1})

// devOnlySettings name the variables of the flags that tkcoord serve does not have; see envName.
var devOnlySettings = []string{"dev-listen", "dev-nodes"}

// devOptions are the settings of a development cluster.
type devOptions struct {
	nodes    int
	data     string
	basePort int
	// listen is the IP address of the listeners for clients. The zero value means 127.0.0.1.
	listen   netip.Addr
	apiHosts []string
	// untilEOF is true if the end of standard input stops the cluster.
	untilEOF bool
	// input has the lines of standard input if untilEOF is true, and is otherwise nil.
	input    lineReader
	test     testMode
	policies []string
	strict   bool
	// journalPath is the value of --journal, from which dev derives journal.
	journalPath string
	journal     journal.Config
	verbose     bool
	services    serviceOptions
	regions     devRegionOptions
	envoy       envoyOptions
	demo        demoOptions
	// configureNode changes the settings of each node, unless it is nil. Only tests set it.
	configureNode func(*transport.NodeConfig)
}

func newDevCommand(a *cli) *cobra.Command {
	o := devOptions{nodes: 3, basePort: 7700, services: defaultServiceOptions()}
	cmd := &cobra.Command{
		Use:     "dev",
		Short:   "Run a whole cluster in one process, with sample policies",
		GroupID: groupCluster,
		Args:    wantArgs(0, 0, ""),
		Long: `Run a cluster of one, three or five nodes in this process until Ctrl-C. The
nodes use real gRPC, gossip and HTTP listeners, logs on disk, and Raft over
mutual TLS with generated certificates. gRPC and the HTTP API are plaintext and
need no token, so that tkcoord and curl work without further flags. They listen
only on 127.0.0.1, unless --listen names another address.

Five flags can also be set in the environment, for example in a container:
TKCOORD_DEV_LISTEN, TKCOORD_DEV_NODES, TKCOORD_POLICIES, TKCOORD_API_HOSTS and
TKCOORD_JOURNAL. The journal has the lines of the first node of each cluster.

With --test-node, one node runs for the tests of an application. It checks the
roles of a standalone node, with the tokens app-token-for-tests,
billing-token-for-tests, edge-token-for-tests and operator-token-for-tests. The
line "advance MILLISECONDS" on standard input moves its clock. It answers with
"advanced" and the new Unix time in milliseconds, or with "refused" and why.

With --regions, the cluster is the root of regions that share its limits.

With --demo, edges ask for more than a global budget, a weighted fair share and
a concurrency limit allow, and a table shows what they have admitted. With
regions, the demo also kills the root's leader and cuts off each region in
turn. The demo fails as soon as its edges have exceeded a limit.`,
		Example: `  tkcoord dev
  tkcoord dev --nodes 5 --data ./cluster --policies limits.yaml
  tkcoord dev --demo --kill-leader 5s
  tkcoord dev --regions us,eu,ap --round-trip 80ms --demo`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			advice, err := checkSecretFlags(cmd.LocalFlags())
			if err != nil {
				return usageError{err}
			}
			if err := refuseBothNames(cmd.LocalFlags()); err != nil {
				return usageError{err}
			}
			if err := resolveDevFlags(cmd.LocalFlags()); err != nil {
				return usageError{err}
			}
			alias := o.applyContractFlags(cmd.LocalFlags())
			if err := errors.Join(o.resolveTestNode(cmd.LocalFlags()), o.validate()); err != nil {
				return usageError{err}
			}
			o.journal, a.stdout = configureJournal(o.journalPath, a.stdout, a.stderr)
			o.journal.IsShared = true // The clusters of all regions write to it.
			if alias != "" {
				fmt.Fprintln(a.stdout, alias)
			}
			for _, line := range advice {
				fmt.Fprintln(a.stderr, line)
			}
			return a.dev(cmd.Context(), &o)
		},
	}
	o.register(cmd.Flags())
	return cmd
}

func (o *devOptions) register(f *pflag.FlagSet) {
	f.IntVar(&o.nodes, "nodes", o.nodes, "`number` of nodes: 1, 3 or 5")
	f.StringVar(&o.data, "data", "", "`directory` for the nodes' data, kept after exit; the default is a temporary directory")
	f.IntVar(&o.basePort, "base-port", o.basePort, "first `port`: node i uses up to six ports from base + 10·i; 0 picks free ones")
	f.TextVar(&o.listen, "listen", devLoopback, "IP `address` for gRPC, the HTTP API and metrics; 0.0.0.0 means all interfaces")
	f.StringSliceVar(&o.apiHosts, "api-hosts", nil, "public DNS `names` by which clients may reach the HTTP API")
	f.BoolVar(&o.untilEOF, "until-eof", false, "also stop at the end of standard input, so that the cluster cannot outlive a test")
	f.BoolVar(&o.test.isOn, "test-node", false, "run one node with tokens and a clock that a test can move; implies --until-eof")
	f.StringArrayVar(&o.policies, "policies", nil, "`file` or directory of policies instead of the samples; may be repeated")
	o.registerContractFlags(f)
	registerStrict(f, "strict-policies", &o.strict)
	registerJournal(f, &o.journalPath)
	f.BoolVar(&o.verbose, "verbose", false, "show the nodes' logs")
	o.services.register(f)
	o.regions.register(f)
	o.envoy.register(f, "node i adds 10·i to the port")
	o.demo.register(f)
}

// resolveDevFlags fills some of the flags that were not given from the environment. The other flags
// ignore it, because variables such as TKCOORD_DATA are meant for tkcoord serve.
func resolveDevFlags(flags *pflag.FlagSet) error {
	names := []string{"listen", "nodes", "api-hosts", "journal", "fail", "monitor", "monitor-secret", "fleet-secret"}
	if !flags.Changed("config") {
		names = append(names, "policies")
	}
	some := pflag.NewFlagSet("dev", pflag.ContinueOnError)
	for _, name := range names {
		flag := *flags.Lookup(name)
		if slices.Contains(devOnlySettings, "dev-"+name) {
			flag.Name = "dev-" + name
		}
		some.AddFlag(&flag)
	}
	return resolveSettings(some, "", func(name string) string {
		if name == envName("config") {
			return ""
		}
		return os.Getenv(name)
	})
}

// dev runs a development cluster until ctx is done, the terminal is closed or, with --until-eof, stdin ends.
func (a *cli) dev(ctx context.Context, o *devOptions) error {
	ctx, stop := signal.NotifyContext(ctx, syscall.SIGHUP)
	defer stop()
	policies, err := o.initialPolicies(ctx, a)
	if err != nil {
		return err
	}
	if o.untilEOF {
		signal.Ignore(syscall.SIGPIPE) // The reader of stdout has usually gone too, and the cluster must still clean up.
		o.input = make(lineReader)
		go func() {
			o.input.readUntilEOF(ctx, a.stdin)
			stop()
		}()
	}
	if o.isExposed() {
		fmt.Fprintf(a.stderr, "warning: listening on %s without tokens: anyone who connects can read keys and change limits\n", o.listen)
	}
	return runDev(ctx, o, policies, a.stdout, a.stderr)
}

// isExposed reports whether other machines may be able to reach the cluster.
func (o *devOptions) isExposed() bool { return o.listen.IsValid() && !o.listen.IsLoopback() }

func (o *devOptions) validate() error {
	var errs []error
	if o.nodes != 1 && o.nodes != 3 && o.nodes != 5 {
		errs = append(errs, fmt.Errorf("--nodes: got %d, want 1, 3 or 5", o.nodes))
	}
	if o.basePort != 0 && (o.basePort < 1024 || o.basePort > 65_000) {
		errs = append(errs, fmt.Errorf("--base-port: got %d, want 0 or 1024 to 65000", o.basePort))
	}
	return errors.Join(append(errs, o.services.validate(), o.regions.validate(), o.envoy.validate(false), o.demo.validate(o.nodes))...)
}

// runDev runs a development cluster until ctx is done.
func runDev(ctx context.Context, o *devOptions, policies []policy.Policy, stdout, stderr io.Writer) (err error) {
	dir, cleanup, err := devDirectory(o.data)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cleanup()) }()
	log := slog.New(slog.DiscardHandler)
	if o.verbose {
		log = slog.New(slog.NewTextHandler(stderr, nil))
	}
	var ofDemo demoPolicies
	if o.demo.on {
		ofDemo, err = parseDemoPolicies()
		if err != nil {
			return err
		}
		policies = append(policies, ofDemo.all()...)
	}
	fmt.Fprintf(stdout, "starting %s, data in %s\n", pluralize(o.nodes+len(o.regions.names), "node"), dir)
	c, err := openDevCluster(ctx, o, dir, policies, log)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.close()) }()
	err = c.waitReady(ctx, devStartTimeout)
	if err == nil {
		err = c.openRegions(ctx, o, dir, log)
	}
	if err == nil && o.test.isOn {
		err = o.test.skipWindowEnds(ctx, c.members[0].node(), policies)
	}
	if err != nil {
		if ctx.Err() != nil {
			return nil
		}
		return err
	}
	c.printOverview(stdout, policies, o.test.isOn)
	go o.answerLines(ctx, c, stdout)
	if o.demo.on {
		err = runDemo(ctx, &o.demo, c, ofDemo, stdout)
	} else {
		err = c.waitForFailure(ctx)
	}
	fmt.Fprintln(stdout, "stopping")
	return err
}

// devDirectory returns the data directory and a cleanup function. If dir is empty, it creates a
// temporary directory, which the cleanup function removes.
func devDirectory(dir string) (string, func() error, error) {
	if dir != "" {
		return dir, func() error { return nil }, os.MkdirAll(dir, 0o700)
	}
	dir, err := os.MkdirTemp("", "tkcoord-dev-")
	return dir, func() error { return os.RemoveAll(dir) }, err
}

func (o *devOptions) initialPolicies(ctx context.Context, a *cli) ([]policy.Policy, error) {
	if len(o.policies) > 0 {
		return a.readPolicies(ctx, o.policies, o.strict)
	}
	samples := samplePolicies
	if len(o.regions.names) > 0 {
		samples = regionSamples
	}
	f, err := policy.Parse("samples.yaml", samples)
	if err != nil {
		return nil, fmt.Errorf("sample policies: %w", err)
	}
	return f.Policies, nil
}

// printOverview prints the nodes' addresses, the policies, and commands to try. With the sample
// policies the text fits into 80 columns.
func (c *devCluster) printOverview(w io.Writer, policies []policy.Policy, needsToken bool) {
	nodes := &table{}
	nodes.row("NODE", "GRPC", "RAFT (MTLS)", "GOSSIP", "HTTP")
	for _, x := range append([]*devCluster{c}, c.regions...) {
		for _, m := range x.members {
			a := m.addresses()
			nodes.row(m.id, a.GRPC, a.Raft, a.Gossip, a.HTTP)
		}
	}
	// Write errors are ignored here and below, because closing the terminal stops the program
	// anyway.
	_ = nodes.write(w)
	fmt.Fprintf(w, "api %s\n", c.apiURL())
	fmt.Fprint(w, c.consoleLines())
	fmt.Fprint(w, c.envoyLine())
	list := &table{}
	list.row("POLICY", "EACH KEY HAS")
	for i := range policies {
		list.row(policies[i].Name, policy.Describe(&policies[i]))
	}
	_ = list.write(w)
	try := suggestions(policies, programName(), c.addresses()[0])
	if len(c.regions) > 0 {
		try = suggestions(policies, programName(), c.regions[0].addresses()[0]) + fmt.Sprintf("  %s region status --addr %s\n",
			programName(), c.addresses()[0])
	}
	if needsToken {
		try = "  export TKCOORD_TOKEN=operator" + testTokenSuffix + "\n" + try
	} else {
		try += curlSuggestion(policies, c.apiURL())
	}
	fmt.Fprintf(w, "try, in another terminal:\n%sready %s; Ctrl-C stops it\n", try, strings.Join(c.addresses(), ","))
}

// programName returns the command that started this program, for use in suggested command lines.
func programName() string {
	if exe, err := os.Executable(); err == nil && strings.Contains(exe, "go-build") && filepath.Base(filepath.Dir(exe)) == "exe" {
		return "go run ./cmd/tkcoord"
	}
	if filepath.Base(os.Args[0]) == devProgramName {
		return "tkcoord"
	}
	return os.Args[0]
}

// suggestions returns command lines for the user to try. Each uses the first policy that supports
// its operation.
func suggestions(policies []policy.Policy, program, addr string) string {
	where := ""
	if addr != defaultOptions().addrs[0] {
		where = " --addr " + addr
	}
	var b strings.Builder
	for _, s := range []struct {
		text  string
		suits func(*policy.Policy) bool
	}{
		{"check %s ann", func(p *policy.Policy) bool { return p.Serves(policy.Charge) && !p.Overdraft }},
		{"debit %s ann -n 1500", func(p *policy.Policy) bool { return p.Serves(policy.Charge) && p.Overdraft }},
		{"policy status %s", func(p *policy.Policy) bool { return p.Serves(policy.Acquire) }},
	} {
		for i := range policies {
			if s.suits(&policies[i]) {
				fmt.Fprintf(&b, "  %s "+s.text+"%s\n", program, policies[i].Name, where)
				break
			}
		}
	}
	fmt.Fprintf(&b, "  %s top%s\n", program, where)
	return b.String()
}

// apiURL returns the base URL of the HTTP API of the first node.
func (c *devCluster) apiURL() string { return "http://" + dialAddress(c.members[0].cfg.API.Address) }

// consoleLines returns a line with the URL of the cluster's console, and one for each of its regions.
func (c *devCluster) consoleLines() string {
	lines := fmt.Sprintf("console %s/\n", c.apiURL())
	for _, r := range c.regions {
		lines += fmt.Sprintf("console %s/ (region %s)\n", r.apiURL(), r.name)
	}
	return lines
}

// curlSuggestion returns a command line that calls the HTTP API at url. It checks a key under the first
// policy that supports checks, or gets the status if there is no such policy.
func curlSuggestion(policies []policy.Policy, url string) string {
	for i := range policies {
		if policies[i].Serves(policy.Charge) {
			name, _ := json.Marshal(policies[i].Name) // Every string can be encoded.
			quoted := strings.ReplaceAll(string(name), "'", `\u0027`)
			return fmt.Sprintf("  curl %s/v1/check -d '{\"policy\": %s, \"key\": \"ann\"}'\n", url, quoted)
		}
	}
	return fmt.Sprintf("  curl %s/v1/status\n", url)
}

// address returns the address of a listener of node i. portOffset is 0 for gRPC, 1 for Raft, 2 for
// gossip, 3 for metrics and probes, and 5 for the HTTP API.
func (o *devOptions) address(i, portOffset int) string {
	port := 0
	if o.basePort != 0 {
		port = o.basePort + 10*i + portOffset
	}
	return net.JoinHostPort(devLoopback.String(), fmt.Sprint(port))
}

func nodeDir(dir, id string) string { return filepath.Join(dir, id) }
