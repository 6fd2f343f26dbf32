package cli

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/security/secretfile"
	"github.com/tkcoord/tkcoord/transport"
)

func newDoctorNodeCommand(a *cli, f *doctorFlags) *cobra.Command {
	o := defaultServeOptions()
	var config, envFile string
	cmd := &cobra.Command{
		Use:   "node",
		Short: "Check the settings and files of a node on this machine",
		Long: `Check why a node on this machine does not start, or whether it would: its
settings, certificates, keys, ports, data directory, disk space, clock, and the
addresses of --join and --parent.

The command takes the same flags, variables and --config file as tkcoord serve.
--env-file adds the variables of a systemd environment file. Run it as the user
that runs the node, so that it meets the same file permissions.

It changes and locks nothing, so it is safe while the node runs. To check the
log of a stopped node, it reads a temporary copy of the data directory.

The exit code is 0 if no check fails, and 3 if one does.`,
		Example: `  tkcoord doctor node --env-file /etc/tkcoord/tkcoord.env
  tkcoord doctor node --config /etc/tkcoord/node.yaml
  tkcoord doctor node --node-id a --data /var/lib/tkcoord`,
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
	}
	settings := pflag.NewFlagSet("serve", pflag.ContinueOnError)
	o.register(settings)
	settings.VisitAll(func(flag *pflag.Flag) { flag.Hidden = true }) // tkcoord serve --help lists them.
	settings.StringVarP(&config, "config", "c", "", "YAML `file` with the node's settings")
	cmd.Flags().AddFlagSet(settings)
	cmd.Flags().StringVar(&envFile, "env-file", "", "`file` with the node's environment variables, one NAME=VALUE per line")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		a.opts.output = cmp.Or(outputFromEnv(cmd), a.opts.output)
		if err := a.opts.validate(); err != nil {
			return usageError{err}
		}
		environ, err := readEnvFile(envFile)
		if err != nil {
			return fmt.Errorf("--env-file: %w", err)
		}
		var d diagnosis
		d.examineSettings(&o, settings, config, slices.Concat(os.Environ(), environ))
		d.examineNode(cmd.Context(), &o, a.opts.timeout)
		return a.showDiagnosis(cmd.Context(), &d, *f)
	}
	return cmd
}

// outputFromEnv returns the output format from the environment, or "" if the flag takes precedence.
// options.resolve cannot be used, because the --tls flags of this command are those of a node.
func outputFromEnv(cmd *cobra.Command) string {
	if cmd.Flags().Changed("output") {
		return ""
	}
	return os.Getenv(envName("output"))
}

// readEnvFile returns the assignments in a systemd environment file as NAME=VALUE. Like systemd, it
// ignores comments and lines without an equals sign. It returns nil if path is empty.
func readEnvFile(path string) (environ []string, err error) {
	if path == "" {
		return nil, nil
	}
	text, err := os.ReadFile(path)
	for line := range strings.Lines(strings.ReplaceAll(string(text), "\\\n", "")) {
		name, value, assigns := strings.Cut(line, "=")
		name, value = strings.TrimSpace(name), strings.TrimSpace(value)
		if !assigns || strings.HasPrefix(name, "#") || strings.HasPrefix(name, ";") {
			continue
		}
		if last := len(value) - 1; last > 0 && value[0] == value[last] && strings.ContainsRune(`"'`, rune(value[0])) {
			value = value[1:last]
		}
		environ = append(environ, name+"="+value)
	}
	return environ, err
}

// examineSettings completes o as tkcoord serve would, and reports each error that would keep the node
// from starting. In environ, a later assignment overrides an earlier one.
func (d *diagnosis) examineSettings(o *serveOptions, flags *pflag.FlagSet, config string, environ []string) {
	values := make(map[string]string)
	for _, assignment := range environ {
		name, value, _ := strings.Cut(assignment, "=")
		values[name] = value
	}
	err := o.resolve(flags, config, func(name string) string { return values[name] }, environ)
	for _, err := range splitErrors(err) {
		check, text := checkSettings, err.Error()
		if strings.HasPrefix(text, "--gossip") {
			check = checkGossip
		} else if strings.HasPrefix(text, "certificate") || strings.HasPrefix(text, "authority") {
			check = checkCertificates
		}
		d.addError(check, "", explainStartError(err), "Correct the setting or its file: the node does not start like this.")
	}
	for _, name := range o.unknownEnv {
		d.warn(checkSettings, "", name+" is not a setting, and is ignored", "Remove it, or look up its name in tkcoord serve --help.")
	}
	d.pass(checkSettings, fmt.Sprintf("node %s of cluster %s", o.nodeID, o.cluster))
}

// splitErrors returns the errors that errors.Join has combined into err.
func splitErrors(err error) (all []error) {
	joined, ok := err.(interface{ Unwrap() []error })
	if !ok {
		return slices.DeleteFunc([]error{err}, func(err error) bool { return err == nil })
	}
	for _, inner := range joined.Unwrap() {
		all = append(all, splitErrors(inner)...)
	}
	return all
}

// examineNode checks the files, the ports and the peers that a node's settings name.
func (d *diagnosis) examineNode(ctx context.Context, o *serveOptions, timeout time.Duration) {
	d.examineNodeSecurity(o)
	d.examinePolicyFile(o)
	listening := d.examinePorts(ctx, o, timeout)
	d.examineSeeds(ctx, o)
	d.examineParent(ctx, o, timeout)
	d.examineData(o, listening)
}

// examinePolicyFile checks the policy file of a standalone node that has been started before. For a new node, examineSettings does.
func (d *diagnosis) examinePolicyFile(o *serveOptions) {
	if _, isUnused := transport.ReadOwner(o.data); isUnused {
		return
	}
	if err := o.checkPolicyFile(); err != nil {
		d.addError(checkFiles, "", err, "Correct the file: the node would refuse it, and keep its earlier policies.")
	}
}

func (d *diagnosis) examineNodeSecurity(o *serveOptions) {
	for _, secret := range []struct{ check, path string }{
		{checkCertificates, o.tls.Key}, {checkGossip, o.access.gossipKeyFile}, {checkAccess, o.parent.tokenFile},
		{checkAccess, o.access.callersFile}, {checkAccess, o.access.fleetSecretFile}, {checkAccess, o.access.monitorSecretFile},
		{checkAccess, o.access.appToken.file}, {checkAccess, o.access.edgeToken.file}, {checkAccess, o.access.operatorToken.file},
	} {
		if err := pki.CheckPrivate(secret.path); err != nil {
			d.fail(secret.check, "", err.Error(), "If others may have read the file, also replace its secret.")
		}
	}
	if o.insecure && o.gossipExposed() {
		d.warn(checkGossip, "", noGossipKey, gossipKeyAdvice)
	}
	if o.standalone.isOn {
		d.examineListeners(o.describeStandaloneListeners())
	} else if o.insecure && !o.hasTLS() {
		d.warn(checkAccess, "", noTLS, noTLSAdvice)
	}
	t, err := o.openTLS(slog.New(slog.DiscardHandler))
	if t == nil || err != nil { // The node has no TLS, or examineSettings has reported the error.
		return
	}
	for _, e := range t.Expiries() {
		d.examineExpiry(o.nodeID, e, renewalAdvice(o.nodeID, t.IsServerOnly()))
	}
	host, _, _ := net.SplitHostPort(o.grpc)
	host = cmp.Or(o.advertise, host)
	isDialedByPeers := host != "" && !o.access.plainGRPC && !o.standalone.isOn
	if isDialedByPeers && t.Certificate().VerifyHostname(host) != nil {
		d.fail(checkCertificates, "", fmt.Sprintf("%s does not name %s, at which other nodes and clients dial this node", o.tls.Cert, host),
			fmt.Sprintf("Run tkcoord cert node %s --host %s, with all other names of the node.", o.nodeID, host))
	}
	d.pass(checkCertificates, "valid until "+formatSeconds(t.Expiries()[0].At.UnixMilli()))
}

// describeStandaloneListeners returns what a standalone node with these settings would report about its listeners for clients.
func (o *serveOptions) describeStandaloneListeners() *nodeFacts {
	n := &nodeFacts{StatusResponse: &tkcoordv1.StatusResponse{Standalone: true}, DiagnosticsResponse: &tkcoordv1.DiagnosticsResponse{}}
	if o.hasTLS() {
		n.Certificates = []*tkcoordv1.CertificateExpiry{{Certificate: "own"}}
	}
	isEncrypted := o.hasTLS() && !o.access.acceptsPlaintext || o.access.plainGRPC
	for _, l := range append(o.listListeners(), listenerSetting{"envoy", o.envoy.address}) {
		if l.address != "" {
			n.Listeners = append(n.Listeners, &tkcoordv1.Listener{
				Name: l.flag, Address: l.address, Encrypted: isEncrypted, Authenticates: !o.insecure,
			})
		}
	}
	return n
}

// examinePorts checks that the node could listen on its addresses, and reports whether a process
// listens on its Raft address or, for a standalone node, on any of them. It dials the ports instead of
// binding them, which could make a node fail that is just starting.
func (d *diagnosis) examinePorts(ctx context.Context, o *serveOptions, timeout time.Duration) (listening bool) {
	var inUse []string
	for _, l := range append(o.listListeners(), listenerSetting{"envoy", o.envoy.address}) {
		host, _, err := net.SplitHostPort(l.address)
		if err != nil {
			continue
		}
		anyPort, err := new(net.ListenConfig).Listen(ctx, "tcp", net.JoinHostPort(host, "0"))
		if err != nil {
			d.addError(checkPorts, "--"+l.flag, explainStartError(err), "Listen on an address of this machine.")
			continue
		}
		_ = anyPort.Close() // It has no connections.
		if probeTCP(ctx, l.address) == nil {
			inUse, listening = append(inUse, "--"+l.flag+" "+l.address), listening || l.flag == "raft" || o.standalone.isOn
		}
	}
	if len(inUse) == 0 {
		d.pass(checkPorts, "all are free: the node is not running")
	} else if err := o.checkRunning(ctx, timeout); isCertificateProblem(err) {
		d.warn(checkPorts, "", fmt.Sprintf("a process listens on %s, and could not be asked whether it is node %s: %v",
			strings.Join(inUse, ", "), o.nodeID, err), "Repair the certificates first.")
	} else if err != nil {
		d.fail(checkPorts, "",
			fmt.Sprintf("a process listens on %s, and node %s does not answer: %v", strings.Join(inUse, ", "), o.nodeID, err),
			"If ss -ltnp shows another program, stop it or choose other ports. Otherwise, see the node's log.")
	}
	d.pass(checkPorts, "the node is running: tkcoord doctor checks its cluster")
	return listening
}

// errUnusableCertificate means that a node could not be asked, because its certificate files are not valid.
var errUnusableCertificate = errors.New("its certificate files cannot be used to ask it")

// isCertificateProblem reports whether err, a result of checkRunning, says nothing about who listens.
func isCertificateProblem(err error) bool {
	return errors.Is(err, errUnusableCertificate) || health.IsExpiry(err)
}

// probeTCP connects to address and closes the connection, which a node does not count as a failed handshake.
func probeTCP(ctx context.Context, address string) error {
	conn, err := (&net.Dialer{Timeout: time.Second}).DialContext(ctx, "tcp", address)
	if err != nil {
		return rootCause(err)
	}
	return conn.Close()
}

// checkRunning returns nil if this node answers on its gRPC address. It connects with the node's own
// credentials.
func (o *serveOptions) checkRunning(ctx context.Context, timeout time.Duration) error {
	host, port, _ := net.SplitHostPort(o.grpc)
	if host == "" || net.ParseIP(host).IsUnspecified() {
		host = cmp.Or(o.advertise, "localhost")
	}
	c := &client{timeout: timeout, creds: insecure.NewCredentials(), conns: make(map[string]*nodeConn)}
	defer c.Close()
	if o.standalone.isOn {
		if err := o.useOperatorCredentials(c); err != nil {
			return errUnusableCertificate
		}
	} else if o.hasTLS() && !o.access.plainGRPC {
		t, err := o.tls.Open(nil)
		if err != nil {
			return errUnusableCertificate
		}
		c.creds = t.Credentials()
	} else if callers, err := access.OpenCallers(o.access.callersFile, slog.New(slog.DiscardHandler)); err == nil {
		c.token = secretfile.FixedToken(callers.NodeToken())
	}
	s := statusOfEach(ctx, c, []string{net.JoinHostPort(host, port)})[0]
	if s.err == nil && (s.res.NodeId != o.nodeID || s.res.Cluster != o.cluster) {
		return fmt.Errorf("node %s of cluster %s answers instead", s.res.NodeId, s.res.Cluster)
	}
	return s.err
}

// useOperatorCredentials makes c present the operator's token of a standalone node, and accept only that node's own certificate,
// which need not name a local address.
func (o *serveOptions) useOperatorCredentials(c *client) error {
	if operator := o.access.operatorToken; operator.text != "" {
		c.token = secretfile.FixedToken(operator.text)
	} else if token, err := secretfile.OpenToken(operator.file, slog.New(slog.DiscardHandler)); err == nil {
		c.token = token
	}
	t, err := o.openTLS(slog.New(slog.DiscardHandler))
	if t == nil || err != nil {
		return err
	}
	c.creds = credentials.NewTLS(&tls.Config{
		MinVersion:         tls.VersionTLS13,
		InsecureSkipVerify: true, // VerifyConnection takes the place of the verification.
		VerifyConnection: func(state tls.ConnectionState) error {
			if !state.PeerCertificates[0].Equal(t.Certificate()) {
				return errors.New("it presents another certificate than " + o.tls.Cert)
			}
			return nil
		},
	})
	return nil
}

// examineData checks the data directory and its disk. It reads the log only if the node is stopped,
// because a copy of a log that is being written could look damaged.
func (d *diagnosis) examineData(o *serveOptions, running bool) {
	if available, needed, ok := transport.MeasureDisk(o.data, o.tuning.DiskReserve); ok {
		switch text := diskText(available, needed); {
		case available < needed:
			d.fail(checkDisk, "", text, sentence(health.DiskAdvice))
		case available < diskWarningFactor*needed:
			d.warn(checkDisk, "", text, sentence(health.DiskAdvice))
		default:
			d.pass(checkDisk, fmt.Sprintf("%d MiB are available", available>>20))
		}
	}
	report, err := transport.InspectDirectory(o.data, o.nodeID, !running)
	switch {
	case errors.Is(err, transport.ErrNotInspected):
		d.warn(checkData, "", err.Error(), "Set TMPDIR to a directory with room for a copy of the data directory.")
	case err != nil:
		d.addError(checkData, "", o.explainOpenError(err), "Check --data and --node-id. If data is lost, see docs/operators/recovery.md.")
	case o.standalone.isOn && report.NotStandalone != nil:
		d.addError(checkData, "", report.NotStandalone, "Start the node without --standalone.")
	case running:
		d.pass(checkData, o.data+" is in use, so its log was not read")
	case report.LastIndex == 0 && o.standalone.isOn && o.checkNoBackups() != nil:
		d.addError(checkData, "", o.checkNoBackups(), "The node does not start like this.")
	case report.LastIndex == 0 && o.standalone.isOn:
		d.pass(checkData, o.data+" has no log: the node bootstraps itself")
	case report.LastIndex == 0:
		d.pass(checkData, o.data+" has no log: the node waits for a cluster")
	default:
		d.pass(checkData, fmt.Sprintf("the log in %s is intact up to entry %d", o.data, report.LastIndex))
	}
	if lag := time.Until(time.UnixMilli(int64(report.Clock))); lag > 5*health.MaxClockLag {
		d.warn(checkClocks, "", "this machine's clock is "+approximately(lag)+" behind the newest entry of the log",
			"Check NTP. If this clock is right, see The cluster clock ran ahead in docs/operators/recovery.md.")
	} else if report.Clock > 0 {
		d.pass(checkClocks, "the newest entry of the log is "+approximately(max(0, -lag))+" old by this machine's clock")
	}
}

// examineSeeds checks that some address of --join accepts connections.
func (d *diagnosis) examineSeeds(ctx context.Context, o *serveOptions) {
	var failures []string
	for _, seed := range o.join {
		err := probeTCP(ctx, seed)
		if err == nil {
			d.pass(checkGossip, seed+" of --join is reachable")
			return
		}
		failures = append(failures, fmt.Sprintf("%s (%v)", seed, err))
	}
	if len(failures) > 0 {
		d.warn(checkGossip, "", "no address of --join is reachable: "+strings.Join(failures, ", "),
			"Start the other nodes, and check that the firewall lets TCP and UDP through to their gossip ports.")
	}
}

// examineParent connects to each address of --parent as the node would.
func (d *diagnosis) examineParent(ctx context.Context, o *serveOptions, timeout time.Duration) {
	creds := insecure.NewCredentials()
	if files := o.tls; files != (pki.Files{}) && o.parent.tokenFile == "" && len(o.parent.addresses) > 0 {
		files.CA = cmp.Or(o.parent.ca, files.CA)
		t, err := files.Open(nil)
		if err != nil {
			d.addError(checkParents, "", err, "Check --parent-ca and the node's certificate.")
			return
		}
		creds = t.Credentials()
	}
	c := &client{timeout: timeout, creds: creds, conns: make(map[string]*nodeConn)}
	defer c.Close()
	for _, address := range o.parent.addresses {
		if _, err := c.connection(ctx, address); err != nil {
			problem := messageWithoutHints(err) // The hints name the flags of a client.
			d.fail(checkParents, address, problem, "Check --parent and --parent-ca, and run tkcoord doctor refused at the parent.")
		}
	}
	if len(o.parent.addresses) > 0 {
		d.pass(checkParents, "all addresses of --parent accept this node's connection")
	}
}
