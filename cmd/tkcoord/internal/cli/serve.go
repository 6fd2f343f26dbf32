package cli

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"go.opentelemetry.io/otel"

	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/service"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/store"
)

// serveOptions are the settings of one node.
type serveOptions struct {
	nodeID, cluster, site, data string
	grpc, raft, gossip, http    string
	advertise                   string
	join                        []string
	tls                         pki.Files
	denyList                    string
	insecure                    bool
	gossipKey                   string
	logOptions
	profiles      bool
	services      serviceOptions
	access        accessOptions
	standalone    standaloneOptions
	backups       backupOptions
	parent        parentOptions
	api           server.APIConfig
	envoy         envoyOptions
	bounds        nodeBoundOptions
	maxQueueDelay time.Duration
	shutdownDelay time.Duration
	otlp          string
	journal       string
	tuning        transport.NodeConfig
	contract      contractAddress
	// aliasNotice explains how --host and --port were interpreted. It is empty if neither was
	// given.
	aliasNotice    string
	unknownEnv     []string // TKCOORD_ variables that are not settings
	secretWarnings []string // about secrets on the command line
	// memoryErr says why the memory limit of the node's container could not be read. It is usually nil.
	memoryErr error
	faultOptions
}

// errRegionFlag is the error for --region, which operators expect to make a region.
var errRegionFlag = errors.New("there is no such setting: to make this cluster a region, give --cluster NAME and --parent ADDRESSES; " +
	"to label the location of this node, give --site")

func defaultServeOptions() serveOptions {
	host, _ := os.Hostname() // on error, --node-id is required
	host, _, _ = strings.Cut(strings.ToLower(host), ".")
	n := transport.DefaultNodeConfig()
	return serveOptions{
		nodeID: host, cluster: n.Cluster, data: "tkcoord-data",
		grpc: "127.0.0.1:7700", raft: "127.0.0.1:7701", gossip: "127.0.0.1:7702", http: "127.0.0.1:7703",
		logOptions: defaultLogOptions(), services: defaultServiceOptions(), access: defaultAccessOptions(),
		bounds: nodeBoundOptions{server.DefaultConfig().Limits}, backups: defaultBackupOptions(),
		tuning: n, maxQueueDelay: server.DefaultConfig().MaxQueueDelay,
	}
}

func (o *serveOptions) register(f *pflag.FlagSet) {
	o.standalone.register(f)
	o.backups.register(f)
	f.StringVar(&o.nodeID, "node-id", o.nodeID, "`name` of this node, unique in the cluster and the same at every start")
	f.StringVar(&o.cluster, "cluster", o.cluster, "`name` of the cluster; nodes of another one are refused")
	f.StringVar(&o.site, "site", "", "`label` of this node's location, such as a data center or a zone; "+
		"the leader chooses voters so that the cluster survives the loss of a site")
	f.BoolVar(&o.tuning.NeverVotes, "non-voter", false, "never become a voter; the node still has all data and serves requests")
	f.Var(rejectedFlag{errRegionFlag}, "region", "")
	f.Lookup("region").NoOptDefVal, f.Lookup("region").Hidden = "true", true
	f.StringVar(&o.data, "data", o.data, "`directory` of this node's log and snapshots")
	f.StringVar((*string)(&o.tuning.LogStore), "log-store", string(o.tuning.LogStore),
		"`store` for the log of a new data directory: wal or boltdb; an existing log stays in its store")
	f.StringVar(&o.grpc, "grpc", o.grpc, "`address` for the gRPC API, which applications, the CLI and other nodes call")
	f.StringVar(&o.raft, "raft", o.raft, "`address` for Raft traffic between the nodes")
	f.StringVar(&o.gossip, "gossip", o.gossip, "`address` for gossip, TCP and UDP")
	f.StringVar(&o.http, "http", o.http, "`address` for /metrics, /healthz, /readyz and /safez; the HTTP API is at --api")
	f.StringVar(&o.api.Address, "api", "",
		"`address` for the HTTP API and the console, such as "+standaloneAPIAddress+", which is the default with --standalone; "+
			"it is secured like --grpc")
	f.StringSliceVar(&o.api.Hosts, "api-hosts", nil,
		"public DNS `names` by which clients may reach --api if the node does not authenticate them")
	f.StringVar(&o.advertise, "advertise", "", "`host` at which others reach this node; needed when it listens on all interfaces")
	f.StringSliceVar(&o.join, "join", nil, "gossip `addresses` of other nodes; one reachable node is enough")
	f.StringVar(&o.tls.Cert, "tls-cert", "", "`file` with this node's certificate; it must name the node, see docs/operators/security.md; "+
		"with --standalone and no --tls-ca, any server certificate will do")
	f.StringVar(&o.tls.Key, "tls-key", "", "`file` with the key of this node's certificate")
	f.StringVar(&o.tls.CA, "tls-ca", "", "`file` with the CA certificates for verifying nodes and clients")
	f.BoolVar(&o.insecure, "insecure", false,
		"listen beyond this machine without TLS or a gossip key; with --standalone, disable the tokens; "+
			"anyone who reaches the ports is trusted")
	f.StringVar(&o.denyList, "tls-deny-list", "", "`file` that lists revoked certificates, see tkcoord cert revoke; "+
		"the default is "+pki.DenyListFile+" beside --tls-ca, which need not exist")
	o.services.register(f)
	o.access.register(f)
	f.Var((*byteSize)(&o.tuning.MemoryBytes), "memory",
		"`size` of the memory that this node may use, if that is less than the machine's or the container's")
	o.bounds.register(f)
	f.DurationVar(&o.maxQueueDelay, "max-queue-delay", o.maxQueueDelay,
		"how long the calls of one caller may wait before the node sheds that caller's excess")
	f.DurationVar(&o.shutdownDelay, "shutdown-delay", 0,
		"how long the node keeps serving after SIGTERM while it is not ready, so that load balancers can move its clients")
	o.parent.register(f)
	o.envoy.register(f, "see docs/operators/envoy.md")
	f.StringVar(&o.gossipKey, "gossip-key", "", "") // see checkSecretFlags
	_ = f.MarkHidden("gossip-key")                  // fails only for an undefined flag
	registerJournal(f, &o.journal)
	f.BoolVar(&o.profiles, "pprof", false, "serve profiles at /debug/pprof/ of the HTTP address")
	f.StringVar(&o.otlp, "otlp-endpoint", "", "`URL` to which metrics and traces are sent by OTLP over gRPC, "+
		"such as http://127.0.0.1:4317; the standard variables OTEL_EXPORTER_OTLP_ENDPOINT and so on work, too")
	o.logOptions.register(f)
	o.contract.register(f)
	f.DurationVar(&o.tuning.Heartbeat, "heartbeat", o.tuning.Heartbeat,
		"how long the leader's heartbeats may be overdue before the other nodes elect a new leader")
	f.DurationVar(&o.tuning.Tick, "tick", o.tuning.Tick, "longest time for which an idle leader writes no log entry")
	f.Uint64Var(&o.tuning.SnapshotThreshold, "snapshot-threshold", o.tuning.SnapshotThreshold,
		"new log `entries` that cause a snapshot, for each MiB of the state")
	f.Uint64Var(&o.tuning.TrailingLogs, "trailing-logs", o.tuning.TrailingLogs, "log `entries` kept after a snapshot, for slow nodes")
	f.DurationVar(&o.tuning.SnapshotInterval, "snapshot-interval", o.tuning.SnapshotInterval,
		"minimum time between a snapshot and one that --snapshot-threshold causes")
	f.Var((*byteSize)(&o.tuning.SnapshotBytes), "snapshot-bytes",
		"`size` of new log entries after which a snapshot is taken; the size of the state is used if that is larger")
	f.Var((*byteSize)(&o.tuning.TrailingBytes), "trailing-bytes", "maximum `size` of the entries that --trailing-logs keeps")
	f.Var((*byteSize)(&o.tuning.DiskReserve), "disk-reserve", "`size` of the disk space that is set aside for when the disk is full")
	f.DurationVar(&o.tuning.DigestEvery, "digest-every", o.tuning.DigestEvery,
		"how often changed replicas are compared, for each 64 MiB of the state; 0 means never")
	f.DurationVar(&o.tuning.DeadAfter, "dead-after", o.tuning.DeadAfter,
		"how long a node must be unreachable before it is removed from the cluster")
	f.DurationVar(&o.tuning.RaiseClusterVersionAfter, "raise-cluster-version-after", o.tuning.RaiseClusterVersionAfter,
		"raise the cluster version automatically once all voters have supported a newer one for this long; "+
			"older releases can then no longer join. 0 leaves it to an operator")
	f.DurationVar(&o.tuning.Proposer.MaxGather, "batch-wait", o.tuning.Proposer.MaxGather,
		"longest time for which a log entry waits for more checks while many callers are active; 0 never waits")
}

// validate reports every setting that is out of range.
func (o *serveOptions) validate() error {
	var errs []error
	want := func(ok bool, flag string, value any, text string) {
		if !ok {
			errs = append(errs, fmt.Errorf("--%s: got %v, want %s", flag, value, text))
		}
	}
	const label = "1 to 63 lower-case letters, digits and inner hyphens"
	want(isValidName(o.nodeID), "node-id", fmt.Sprintf("%q", o.nodeID), label)
	want(isValidName(o.cluster), "cluster", fmt.Sprintf("%q", o.cluster), label)
	want(o.site == "" || isValidName(o.site), "site", fmt.Sprintf("%q", o.site), label)
	want(o.data != "", "data", `""`, "a directory")
	key, err := base64.StdEncoding.DecodeString(o.gossipKey)
	want(err == nil && slices.Contains([]int{0, 16, 24, 32}, len(key)), "gossip-key", "a secret", "16, 24 or 32 bytes in base64")
	want(o.maxQueueDelay >= 50*time.Millisecond && o.maxQueueDelay <= time.Minute, "max-queue-delay", o.maxQueueDelay, "50ms to 1m")
	t := &o.tuning
	want(t.LogStore == store.WAL || t.LogStore == store.BoltDB, "log-store", t.LogStore, "wal or boltdb")
	want(t.Heartbeat >= 50*time.Millisecond && t.Heartbeat <= 30*time.Second, "heartbeat", t.Heartbeat, "50ms to 30s")
	want(t.Tick >= 10*time.Millisecond && t.Tick <= 10*time.Minute, "tick", t.Tick, "10ms to 10m")
	want(t.SnapshotThreshold >= 8, "snapshot-threshold", t.SnapshotThreshold, "at least 8")
	want(t.SnapshotInterval >= 50*time.Millisecond, "snapshot-interval", t.SnapshotInterval, "at least 50ms")
	want(t.SnapshotBytes >= 1<<20, "snapshot-bytes", byteSize(t.SnapshotBytes), "at least 1MiB")
	want(t.DiskReserve >= 16<<20, "disk-reserve", byteSize(t.DiskReserve), "at least 16MiB")
	want(t.MemoryBytes == 0 || t.MemoryBytes >= 64<<20, "memory", byteSize(t.MemoryBytes), "at least 64MiB")
	want(t.DigestEvery == 0 || t.DigestEvery >= time.Second, "digest-every", t.DigestEvery, "0 or at least 1s")
	want(t.DeadAfter >= time.Second, "dead-after", t.DeadAfter, "at least 1s")
	want(t.Proposer.MaxGather >= 0 && t.Proposer.MaxGather <= 100*time.Millisecond, "batch-wait", t.Proposer.MaxGather, "0 to 100ms")
	errs = append(errs, o.logOptions.validate(), validateShutdownDelay(o.shutdownDelay))
	_, err = newOTLPConfig(o.otlp, os.Getenv)
	errs = append(errs, o.services.validate(), err)
	errs = append(errs, o.bounds.validate(), o.backups.validate(), o.validateStandalone())
	_, err = o.openTLS(slog.New(slog.DiscardHandler))
	errs = append(errs, err)
	mayListenPublicly := o.hasTLS() || o.insecure || o.standalone.isOn
	errs = append(errs, o.access.validate(o.hasTLS(), o.standalone.isOn), o.validateParent(), o.envoy.validate(mayListenPublicly))
	for _, file := range o.listSecretFiles() {
		if err := file.Check(); err != nil {
			errs = append(errs, fmt.Errorf("--%s: %w", file.Flag, err))
		}
	}
	for _, l := range o.listListeners() {
		errs = append(errs, o.validateListener(l.flag, l.address))
	}
	if o.gossipExposed() && !o.insecure {
		errs = append(errs, fmt.Errorf("--gossip: %q is reachable from other machines and needs a key: create one with "+
			"'head -c 32 /dev/urandom | base64 > gossip.key', copy it to all nodes and give --gossip-key-file gossip.key, "+
			"or give --insecure if everyone who reaches the port is trusted", o.gossip))
	}
	return errors.Join(errs...)
}

// validateShutdownDelay returns an error if the value of --shutdown-delay is out of range.
func validateShutdownDelay(delay time.Duration) error {
	if delay < 0 || delay > 5*time.Minute {
		return fmt.Errorf("--shutdown-delay: got %v, want 0 to 5m", delay)
	}
	return nil
}

// hasTLS reports whether any of the node's TLS files is set.
func (o *serveOptions) hasTLS() bool { return o.tls != pki.Files{} }

// hasServerCertificate reports whether the node has an ordinary server certificate, with which it cannot authenticate to other nodes.
func (o *serveOptions) hasServerCertificate() bool {
	return o.standalone.isOn && o.hasTLS() && o.tls.CA == ""
}

// openTLS reads the node's certificate and its deny list. It returns nil if the node has no TLS.
func (o *serveOptions) openTLS(log *slog.Logger) (*pki.TLS, error) {
	switch {
	case o.denyList != "" && o.tls.CA == "":
		return nil, errors.New("--tls-deny-list: it needs --tls-cert, --tls-key and --tls-ca")
	case !o.hasTLS():
		return nil, nil //nolint:nilnil // A nil TLS means plaintext.
	case o.hasServerCertificate():
		return o.tls.OpenServer(log)
	}
	name := access.NodeName(o.nodeID, o.cluster)
	denied, err := o.openDenyList(log)
	if err := errors.Join(o.tls.ValidateNode(name), err); err != nil {
		return nil, err
	}
	t, err := o.tls.OpenNode(name, log)
	if err != nil {
		return nil, err
	}
	return t, t.UseDenyList(denied)
}

// A listenerSetting is the address of one listener, and the flag that sets it.
type listenerSetting struct{ flag, address string }

// listListeners returns the listeners of the node, apart from the one for Envoy.
func (o *serveOptions) listListeners() []listenerSetting {
	all := []listenerSetting{{"grpc", o.grpc}}
	if !o.standalone.isOn {
		all = append(all, listenerSetting{"raft", o.raft}, listenerSetting{"gossip", o.gossip})
	}
	all = append(all, listenerSetting{"http", o.http})
	if o.api.Address != "" {
		all = append(all, listenerSetting{"api", o.api.Address})
	}
	return all
}

// gossipExposed reports whether other machines can reach the gossip port, and gossip has no key.
func (o *serveOptions) gossipExposed() bool {
	host, _, err := net.SplitHostPort(o.gossip)
	isReachable := err == nil && !o.standalone.isOn && !isLoopbackHost(host)
	hasKey := o.gossipKey != "" || o.access.gossipKeyFile != ""
	return isReachable && !hasKey
}

// isLoopbackHost reports whether only this machine can reach a listener on host.
func isLoopbackHost(host string) bool { return host == "localhost" || net.ParseIP(host).IsLoopback() }

// isLoopbackAddress reports whether only this machine can reach a listener on a host:port.
func isLoopbackAddress(address string) bool {
	host, _, err := net.SplitHostPort(address)
	return err == nil && isLoopbackHost(host)
}

// validateListener rejects an address that other machines can reach if the node has neither TLS nor
// --insecure, and a wildcard address if there is no --advertise. The HTTP listener is exempt from
// both rules, and the API, which is not advertised, from the second. A standalone node is exempt from
// both, because it has tokens, and no other node dials it.
func (o *serveOptions) validateListener(flag, address string) error {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return fmt.Errorf("--%s: got %q, want HOST:PORT: %w", flag, address, err)
	}
	ip := net.ParseIP(host)
	isOnAllInterfaces := host == "" || ip != nil && ip.IsUnspecified()
	isAdvertised := flag != "http" && flag != "api"
	isUnprotected := !o.hasTLS() && !o.insecure
	switch {
	case o.standalone.isOn:
	case isOnAllInterfaces && isAdvertised && o.advertise == "":
		return fmt.Errorf("--%s: got %q, which listens on all interfaces: set --advertise to the host at which others reach this node",
			flag, address)
	case !isLoopbackHost(host) && isUnprotected && flag != "http":
		return fmt.Errorf("--%s: %q is reachable from other machines: give --tls-cert, --tls-key and --tls-ca, "+
			"or --insecure if everyone who reaches it may change limits", flag, address)
	}
	return nil
}

// isValidName reports whether s is a valid DNS label. Certificates contain the names of nodes and
// clusters as DNS labels.
func isValidName(s string) bool {
	return s != "" && len(s) <= 63 && strings.Trim(s, "abcdefghijklmnopqrstuvwxyz0123456789-") == "" && s[0] != '-' && s[len(s)-1] != '-'
}

func newServeCommand(a *cli) *cobra.Command {
	o := defaultServeOptions()
	var file string
	cmd := &cobra.Command{
		Use:     "serve",
		Short:   "Run one node",
		GroupID: groupCluster,
		Args:    wantArgs(0, 0, ""),
		Long: `Run one node. On Ctrl-C or SIGTERM, the node transfers leadership and stops.

Each setting can be given as a flag, as an environment variable (TKCOORD_NODE_ID
for --node-id), or in the file named by --config (node-id: a). A flag takes
precedence over the variable, and the variable over the file.

With --standalone, the node is a whole deployment. It bootstraps itself, serves
the HTTP API, gRPC and the console to callers with a token, and has no port for
Raft or gossip. It applies --policies at each start, a few seconds after each
edit, and on SIGHUP. It generates the tokens that it is not given, and prints
where they are. See docs/operators/standalone.md.

Otherwise, a node with an empty --data directory waits until 'tkcoord init'
bootstraps a cluster that includes it, or until a cluster that it finds through
--join adds it. A node that is already a member rejoins its cluster from its
--data directory.

Under systemd, the node reports its start, reloads and stop for Type=notify.`,
		Example: `  tkcoord serve --standalone --data tkcoord-data --policies limits.yaml
  tkcoord serve --node-id a
  tkcoord serve --config /etc/tkcoord/node.yaml
  tkcoord serve --node-id a --join 192.0.2.2:7702,192.0.2.3:7702 \
      --grpc 192.0.2.1:7700 --raft 192.0.2.1:7701 \
      --gossip 192.0.2.1:7702 --http 192.0.2.1:7703 \
      --tls-cert a.pem --tls-key a-key.pem --tls-ca ca.pem \
      --gossip-key-file gossip.key`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := o.resolve(cmd.LocalFlags(), file, os.Getenv, os.Environ()); err != nil {
				return classifySettingsError(err, file)
			}
			return serve(cmd.Context(), &o, a.stdout, a.stderr)
		},
	}
	o.register(cmd.Flags())
	cmd.Flags().StringVarP(&file, "config", "c", "", "YAML `file` with settings")
	registerFaults(cmd.Flags(), &o)
	cmd.SetUsageFunc(printServeUsage)
	return cmd
}

// classifySettingsError makes an error of resolve a usage error, after which a service manager should not start
// the node again, unless the error may pass while the settings stay the same: a certificate or another
// secret may yet be delivered or renewed, or the clock may be set.
func classifySettingsError(err error, settingsFile string) error {
	_, isOutOfDate := errors.AsType[pki.ValidityError](err)
	file, ok := errors.AsType[*fs.PathError](err)
	isMissing := ok && errors.Is(err, fs.ErrNotExist) && file.Path != "" && file.Path != settingsFile
	if isOutOfDate || isMissing {
		return err
	}
	return usageError{err}
}

// resolve completes o from the settings file and the environment, and validates the result. flags are
// the parsed flags that o has registered. getenv looks up a variable of environ.
func (o *serveOptions) resolve(flags *pflag.FlagSet, file string, getenv func(string) string, environ []string) (err error) {
	var secretErr error
	o.secretWarnings, secretErr = checkSecretFlags(flags)
	o.aliasNotice, err = o.contract.overrideGRPC(flags, &o.grpc)
	if err != nil {
		return err
	}
	if err := resolveSettings(flags, file, getenv); err != nil {
		return err
	}
	o.unknownEnv, err = unknownEnvVars(flags, environ)
	err = errors.Join(err, secretErr, o.resolveStandalone(flags))
	err = errors.Join(err, o.validate())
	o.resolveMemory(flags, systemMemorySources())
	o.tuning.OpenFiles = maxOpenFiles()
	return errors.Join(err, o.bounds.fitToOpenFiles(flags, o.tuning.OpenFiles))
}

// resolveMemory lowers --memory to what the process can get, and fits the defaults of the node's bounds to the result.
func (o *serveOptions) resolveMemory(flags *pflag.FlagSet, sources memorySources) {
	available, err := sources.available()
	if given := o.tuning.MemoryBytes; given == 0 {
		o.memoryErr = err
	} else if available == 0 || given < available {
		available = given
	}
	o.tuning.MemoryBytes = available
	o.bounds.fitDefaults(flags, available)
}

// serve runs a node until ctx is done or the node fails.
func serve(ctx context.Context, o *serveOptions, stdout, stderr io.Writer) error {
	hangups, stop := handleDaemonSignals()
	defer stop()
	log := newLogger(stderr, o.logLevel, o.logFormat).With("node", o.nodeID)
	if err := o.generateTokens(); err != nil {
		return explainStartError(err)
	}
	c, err := o.serverConfig(log)
	if err != nil {
		return err
	}
	c.Journal, stdout = configureJournal(o.journal, stdout, stderr)
	c.OTLP, err = newOTLPConfig(o.otlp, os.Getenv)
	if err != nil {
		return err
	}
	// OpenTelemetry exporters report errors only through this global handler.
	otel.SetErrorHandler(otel.ErrorHandlerFunc(func(err error) { log.Warn("telemetry not sent", "err", err) }))
	c.Node.Fatal = func(err error) {
		attrs := []any{"err", explainStartError(err)}
		if halt, ok := errors.AsType[*transport.HaltError](err); ok && halt.Stack != "" {
			attrs = append(attrs, "stack", halt.Stack)
		}
		log.Error("node stops", attrs...)
		os.Exit(exitFailed) // NB: Raft must not keep running without its store.
	}
	if o.memoryErr != nil {
		log.Warn("the memory limit of the container cannot be read, so the node assumes the machine's memory",
			"err", o.memoryErr, "setting", "--memory")
	}
	limitRuntime(c.Node.MemoryBytes)
	defer runtime.KeepAlive(newBallast(os.Getenv))
	s, err := server.Open(c)
	if err != nil {
		return o.explainOpenError(err)
	}
	if o.standalone.isOn && s.Node().IsNew() { // An earlier start may have opened the directory, so that validate has not checked it.
		if err := o.checkNoBackups(); err != nil {
			return errors.Join(err, s.Close())
		}
	}
	o.logWarnings(log, []net.Addr{s.GRPCAddr(), s.APIAddr()}, s.EnvoyAddr())
	where := o.describeAddresses(s)
	fmt.Fprintln(stdout, "listening", where)
	running, ended := context.WithCancel(ctx)
	var background sync.WaitGroup
	background.Go(func() {
		if s.WaitReady(running) == nil {
			fmt.Fprintf(stdout, "%sready %s\n", o.describeAccess(s), where)
		}
	})
	manager := &serviceManager{log: log}
	background.Go(func() { manager.followNode(running, s, o.shutdownDelay) })
	background.Go(func() { reloadOnHangup(running, hangups, s, manager, log) })
	err = s.Run(ctx)
	ended()
	background.Wait()
	return errors.Join(err, s.Close())
}

// logWarnings logs the settings that an operator should know about. apis are the addresses of the listeners that can change limits,
// and envoy is that of the listener for Envoy. The address of a listener that is off is nil.
func (o *serveOptions) logWarnings(log *slog.Logger, apis []net.Addr, envoy net.Addr) {
	if o.aliasNotice != "" {
		log.Info(o.aliasNotice)
	}
	if len(o.unknownEnv) > 0 {
		log.Warn("ignoring environment variables that are not settings", "variables", strings.Join(o.unknownEnv, " "))
	}
	for _, line := range o.secretWarnings {
		log.Warn(line)
	}
	authenticates := o.hasTLS() || o.access.hasCallers()
	isExposed := slices.ContainsFunc(apis, isReachableFromOutside)
	sendsTokensInClear := o.standalone.isOn && authenticates && !o.hasTLS() && !o.access.plainGRPC
	o.services.logWarnings(log, !authenticates, isExposed)
	if sendsTokensInClear && (isExposed || isReachableFromOutside(envoy)) {
		log.Warn("other machines connect without TLS: whoever can read that traffic sees the keys of requests, and can copy a token to "+
			"use up or change limits", "setting", "--tls-cert and --tls-key")
	}
	if o.gossipExposed() {
		log.Warn("gossip has no key: anyone who reaches its port can read it and forge the health of nodes", "setting", "--gossip-key-file")
	}
	if o.access.roles == rolesWarn {
		log.Warn("roles are not enforced: calls that a role does not permit are served, and listed by tkcoord doctor refused",
			"setting", "--roles warn")
	}
}

// isReachableFromOutside reports whether other machines can reach a TCP listener. address is nil if there is no listener.
func isReachableFromOutside(address net.Addr) bool {
	return address != nil && !isLoopbackAddress(address.String())
}

// describeAddresses returns the node's name and addresses, for the lines that it prints at its start.
func (o *serveOptions) describeAddresses(s *server.Server) string {
	at := s.Node().Addresses()
	text := fmt.Sprintf("node=%s grpc=%s", o.nodeID, at.GRPC)
	if !o.standalone.isOn {
		text += fmt.Sprintf(" raft=%s gossip=%s", at.Raft, at.Gossip)
	}
	text += " http=" + at.HTTP + envoyAddress(" envoy=", s)
	if s.APIAddr() != nil {
		text += " api=" + s.APIAddr().String()
	}
	return text
}

// serverConfig converts validated settings into the configuration of a node. It opens the files
// that the settings name.
func (o *serveOptions) serverConfig(log *slog.Logger) (server.Config, error) {
	n := o.tuning
	n.ID, n.Cluster, n.Site, n.Version, n.DataDir = o.nodeID, o.cluster, o.site, buildVersion(), o.data
	n.Log, n.IsStandalone = log, o.standalone.isOn
	n.Gossip.Bind, n.Gossip.Join = o.gossip, o.join
	if net.ParseIP(o.advertise) != nil { // For a host name, gossip determines its own address.
		_, port, err := net.SplitHostPort(o.gossip)
		if err != nil {
			return server.Config{}, fmt.Errorf("--gossip: %w", err)
		}
		n.Gossip.Advertise = net.JoinHostPort(o.advertise, port)
	}
	var err error
	n.Gossip.SecretKeys, err = openGossipKeys(o.gossipKey, o.access.gossipKeyFile, log)
	if err != nil {
		return server.Config{}, fmt.Errorf("--gossip-key: %w", err)
	}
	if o.access.callersFile != "" && !o.hasTLS() {
		// The server logs changes of this file, so this second reader does not.
		callers, err := access.OpenCallers(o.access.callersFile, slog.New(slog.DiscardHandler))
		if err != nil {
			return server.Config{}, fmt.Errorf("--callers: %w", err)
		}
		n.Secrets = callers.NodeSecrets
	}
	if err := injectFaults(o, &n); err != nil {
		return server.Config{}, err
	}
	c := server.Config{
		Node:          n,
		GRPCAddress:   o.grpc,
		RaftAddress:   o.raft,
		HTTPAddress:   o.http,
		AdvertiseHost: o.advertise,
		Fail:          service.FailMode(o.services.fail),
		Monitor:       o.services.monitor != monitorOff,
		Profiles:      o.profiles,
		Limits:        o.bounds.Limits,
		MaxQueueDelay: o.maxQueueDelay,
		ShutdownDelay: o.shutdownDelay,
		Files:         append(o.listSecretFiles(), o.access.listTokenFiles()...),
		PolicyFile:    o.newPolicyFile(log),
		Backups:       o.backups.config(),
		API:           o.api,
		Envoy:         server.EnvoyConfig{Address: o.envoy.address, Insecure: o.envoy.insecure},
	}
	c.TrustsRemoteCallers = o.standalone.isOn && o.insecure // Such a node serves every call to everyone.
	if err := o.access.configure(&c, &o.services, log); err != nil {
		return server.Config{}, err
	}
	c.Node.TLS, err = o.openTLS(log)
	if err != nil {
		return server.Config{}, err
	}
	var denied *pki.DenyList
	if c.Node.TLS != nil {
		denied = c.Node.TLS.DenyList()
	}
	if !o.access.plainGRPC {
		c.GRPCTLS = c.Node.TLS
	}
	c.Parent, err = o.parent.config(o.tls, denied, log)
	return c, err
}

// openDenyList reads the deny list of a node with TLS. It has a default path so that the first
// revocation needs no restart.
func (o *serveOptions) openDenyList(log *slog.Logger) (*pki.DenyList, error) {
	if o.denyList != "" {
		return pki.OpenDenyList(o.denyList, true, log)
	}
	return pki.OpenDenyList(filepath.Join(filepath.Dir(o.tls.CA), pki.DenyListFile), false, log)
}

// logOptions are the settings of the log of a node or an edge.
type logOptions struct{ logLevel, logFormat string }

func defaultLogOptions() logOptions { return logOptions{logLevel: "info", logFormat: "text"} }

func (o *logOptions) register(f *pflag.FlagSet) {
	f.StringVar(&o.logLevel, "log-level", o.logLevel, "lowest `level` that is logged: debug, info, warn or error")
	f.StringVar(&o.logFormat, "log-format", o.logFormat, "`format` of the log on stderr: text or json")
}

func (o *logOptions) validate() error {
	var errs []error
	if o.logFormat != "text" && o.logFormat != "json" {
		errs = append(errs, fmt.Errorf("--log-format: got %v, want text or json", o.logFormat))
	}
	if new(slog.Level).UnmarshalText([]byte(o.logLevel)) != nil {
		errs = append(errs, fmt.Errorf("--log-level: got %v, want debug, info, warn or error", o.logLevel))
	}
	return errors.Join(errs...)
}

func newLogger(w io.Writer, level, format string) *slog.Logger {
	var l slog.Level
	_ = l.UnmarshalText([]byte(level)) // checked by validate
	o := &slog.HandlerOptions{Level: l}
	if format == "json" {
		return slog.New(slog.NewJSONHandler(w, o))
	}
	return slog.New(slog.NewTextHandler(w, o))
}
