package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/service"
)

// edgeOptions are the settings of tkcoord edge, apart from the global flags, which name the cluster and the credential.
type edgeOptions struct {
	api                    server.APIConfig
	envoy, http            string
	appToken, metricsToken tokenOptions
	// certificate has the files of the listeners' certificate, without a CA.
	certificate   pki.Files
	fail          string
	shutdownDelay time.Duration
	bounds        nodeBoundOptions
	logOptions
}

// defaultEdgeOptions returns the defaults. The ports differ from those of a node, so that both can run on one machine.
func defaultEdgeOptions() edgeOptions {
	return edgeOptions{
		api: server.APIConfig{Address: "127.0.0.1:7605"}, envoy: "127.0.0.1:7604", http: "127.0.0.1:7603",
		appToken:     tokenOptions{caller: access.Identity{Name: "app", Role: access.Client}},
		metricsToken: tokenOptions{caller: access.Identity{Name: "metrics", Role: access.Reader}},
		fail:         string(service.FailClosed), bounds: nodeBoundOptions{guard.DefaultLimits()}, logOptions: defaultLogOptions(),
	}
}

// listenerOff is the address that turns a listener of an edge off. An empty variable would count as unset.
const listenerOff = "off"

func (o *edgeOptions) register(f *pflag.FlagSet) {
	f.StringVar(&o.api.Address, "api", o.api.Address, "`address` for the HTTP API and forward authentication, or off")
	f.StringSliceVar(&o.api.Hosts, "api-hosts", nil, "public DNS `names` by which clients may reach --api if they need no token")
	f.StringVar(&o.envoy, "envoy", o.envoy, "`address` for Envoy's rate limit service, or off")
	f.StringVar(&o.http, "http", o.http, "`address` for /metrics, /healthz and /readyz, or off")
	o.appToken.register(f, "that callers of --api and --envoy must present", "both must be loopback addresses")
	o.metricsToken.register(f, "that readers of /metrics must present", "only this machine gets the metrics")
	f.StringVar(&o.certificate.Cert, "listen-tls-cert", "",
		"`file` with a server certificate for --api and --envoy, which then need a token")
	f.StringVar(&o.certificate.Key, "listen-tls-key", "", "`file` with the key of that certificate")
	f.StringVar(&o.fail, "fail", o.fail, "`mode` for the checks that have no credits while the cluster is unreachable: closed or open")
	f.DurationVar(&o.shutdownDelay, "shutdown-delay", 0,
		"how long the edge keeps serving after SIGTERM while it is not ready, so that load balancers can move its clients")
	o.bounds.registerForEdge(f)
	o.logOptions.register(f)
}

func newEdgeCommand(a *cli) *cobra.Command {
	o := defaultEdgeOptions()
	cmd := &cobra.Command{
		Use:     "edge",
		Short:   "Run an edge, which decides busy keys close to your services",
		GroupID: groupCluster,
		Long: `Run an edge beside your services or proxies. It serves the HTTP API, forward
authentication and Envoy's rate limit service. It decides the checks of busy
keys from credits that it leases, and passes all other calls of applications on
to the nodes at --addr. It stores nothing. See docs/operators/edge.md.

The edge needs one token or certificate with the role edge. Its own callers get
the role client. They need no token while the edge listens only on loopback.

The edge starts even if the cluster is down, and /readyz says why it is not
ready. On Ctrl-C or SIGTERM, it finishes its calls and returns its credits.

Each flag can also be set in the environment, such as TKCOORD_FAIL for --fail.
Under systemd, the edge reports its state for Type=notify.`,
		Example: `  tkcoord edge --token-file tkcoord-data/edge.token
  tkcoord edge --addr 192.0.2.1,192.0.2.2,192.0.2.3 \
      --tls-ca ca.pem --token-file edge.token
  tkcoord edge --addr 192.0.2.1 --tls-dir tls \
      --api 192.0.2.9:7605 --app-token-file app.token`,
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			cfg, err := a.configureEdge(cmd, &o)
			if err != nil {
				return err
			}
			return runEdge(cmd.Context(), cfg, a.stdout)
		},
	}
	o.register(cmd.Flags())
	return cmd
}

// configureEdge completes o from the environment, opens the files that it names, and returns the edge's configuration.
func (a *cli) configureEdge(cmd *cobra.Command, o *edgeOptions) (server.EdgeConfig, error) {
	cfg, flags := server.DefaultEdgeConfig(), cmd.LocalNonPersistentFlags()
	_, secretErr := checkSecretFlags(flags)
	getenv := func(name string) string {
		if name == envName("config") { // That file has the settings of a node.
			return ""
		}
		return os.Getenv(name)
	}
	settingsErr := resolveSettings(flags, "", getenv)
	filesErr := o.bounds.fitToOpenFiles(flags, maxOpenFiles())
	if err := errors.Join(secretErr, settingsErr, checkEdgeEnv(flags), o.validate(), filesErr); err != nil {
		return cfg, usageError{err}
	}
	c, err := a.connect(cmd)
	if usage, ok := errors.AsType[usageError](err); ok {
		err = usage.error // For the other commands, a missing token file is a usage error.
	}
	if err != nil {
		return cfg, classifySettingsError(err, "")
	}
	cfg.Log, cfg.ShutdownDelay = newLogger(a.stderr, o.logLevel, o.logFormat), o.shutdownDelay
	cfg.API, cfg.EnvoyAddress, cfg.HTTPAddress = o.api, o.envoy, o.http
	for _, address := range []*string{&cfg.API.Address, &cfg.EnvoyAddress, &cfg.HTTPAddress} {
		if *address == listenerOff {
			*address = ""
		}
	}
	if o.fail == string(service.FailOpen) {
		cfg.SDK.Fail = edge.FailOpen
	}
	available, _ := systemMemorySources().available() // It is 0 if the limit is unknown.
	o.fitToMemory(&cfg, flags, available)
	cfg.ExplainUnreachable = func(ctx context.Context) error { return explainUnreachable(ctx, c) }
	if err := errors.Join(a.opts.configureSDK(&cfg.SDK), o.openAccess(&cfg)); err != nil {
		return cfg, classifySettingsError(err, "")
	}
	return cfg, nil
}

// An edge keeps its table of keys within the part 1/keyMemoryDivisor of its memory. edgeKeyBytes is about the most that one key takes.
const keyMemoryDivisor, edgeKeyBytes = 6, 1536

// fitToMemory sets the bounds of cfg for an edge with the given bytes of memory, which are 0 if they are unknown.
func (o *edgeOptions) fitToMemory(cfg *server.EdgeConfig, flags *pflag.FlagSet, available int64) {
	o.bounds.fitDefaults(flags, available)
	cfg.Limits = o.bounds.Limits
	if available > 0 {
		cfg.SDK.MaxKeys = int(max(1, min(int64(cfg.SDK.MaxKeys), available/keyMemoryDivisor/edgeKeyBytes)))
	}
}

// checkEdgeEnv returns an error if a variable looks like a misspelled setting of an edge. The settings of a node are no such
// variables, because the container image has some of them.
func checkEdgeEnv(flags *pflag.FlagSet) error {
	known, ofNode := pflag.NewFlagSet("", pflag.ContinueOnError), defaultServeOptions()
	ofNode.register(known)
	known.AddFlagSet(flags)
	_, err := unknownEnvVars(known, os.Environ())
	return err
}

// validate reports every setting that is invalid, or that would let other machines call the edge without a token.
func (o *edgeOptions) validate() error {
	errs := []error{o.logOptions.validate(), o.bounds.validate(), validateShutdownDelay(o.shutdownDelay)}
	if o.fail != string(service.FailClosed) && o.fail != string(service.FailOpen) {
		errs = append(errs, fmt.Errorf("--fail: got %q, want closed or open", o.fail))
	}
	for _, l := range []listenerSetting{{"api", o.api.Address}, {"envoy", o.envoy}, {"http", o.http}} {
		_, port, err := net.SplitHostPort(l.address)
		if err == nil {
			_, err = strconv.ParseUint(port, 10, 16)
		}
		switch {
		case l.address == listenerOff:
		case err != nil:
			errs = append(errs, fmt.Errorf("--%s: got %q, want HOST:PORT or off", l.flag, l.address))
		case l.flag != "http" && !isLoopbackAddress(l.address) && !o.appToken.isSet():
			errs = append(errs, fmt.Errorf("--%s: %q is reachable from other machines, so its callers need a token: "+
				"give --app-token-file, or use a loopback address", l.flag, l.address))
		}
	}
	if o.api.Address == listenerOff && o.envoy == listenerOff {
		errs = append(errs, errors.New("--api and --envoy are both off, so the edge would serve nobody"))
	}
	switch hasCertificate := o.certificate != (pki.Files{}); {
	case hasCertificate && (o.certificate.Cert == "" || o.certificate.Key == ""):
		errs = append(errs, errors.New("--listen-tls-cert and --listen-tls-key must be given together"))
	case hasCertificate && !o.appToken.isSet():
		errs = append(errs, errors.New("--listen-tls-cert: the callers of an edge with TLS need a token: give --app-token-file"))
	}
	return errors.Join(errs...)
}

// openAccess sets the fields of cfg that protect the listeners.
func (o *edgeOptions) openAccess(cfg *server.EdgeConfig) error {
	var appErr, metricsErr, tlsErr error
	cfg.Callers, appErr = o.appToken.openSingleCaller(cfg.Log)
	cfg.MetricsCallers, metricsErr = o.metricsToken.openSingleCaller(cfg.Log)
	if o.certificate.Cert != "" {
		cfg.TLS, tlsErr = o.certificate.OpenServer(cfg.Log)
	}
	return errors.Join(appErr, metricsErr, tlsErr)
}

// openSingleCaller returns a list of callers that has only this token, or nil if the token is not set.
func (o *tokenOptions) openSingleCaller(log *slog.Logger) (callers *access.Callers, _ error) {
	if !o.isSet() {
		return callers, nil
	}
	token, err := o.open(log)
	if err != nil {
		return nil, err
	}
	return access.OpenCallers("", log, token)
}

// configureSDK gives cfg the addresses and the credential of o, which must have been resolved. The SDK reloads their files.
func (o *options) configureSDK(cfg *edge.Config) error {
	files, err := o.tls.files()
	cfg.Addresses, cfg.TLSFiles, cfg.TokenFile = o.addrs, edge.TLSFiles(files), o.tokenFile
	if o.tokenFile == "" && files.Cert == "" {
		cfg.Token = os.Getenv(tokenVariable)
	}
	return err
}

// explainUnreachable returns why c reaches no node, in the words of the other commands, or nil if it reaches one.
func explainUnreachable(ctx context.Context, c *client) error {
	defer c.Close()
	check := func(ctx context.Context, conn grpc.ClientConnInterface) (*grpc_health_v1.HealthCheckResponse, error) {
		return grpc_health_v1.NewHealthClient(conn).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
	}
	if _, err := callCluster(ctx, c, retrySafe, check); err != nil {
		return errors.New(oneLine(err.Error()))
	}
	return nil
}

// runEdge runs an edge until ctx is done or a listener fails.
func runEdge(ctx context.Context, cfg server.EdgeConfig, stdout io.Writer) error {
	_, stop := handleDaemonSignals() // The edge reloads its files by itself, so it ignores SIGHUP.
	defer stop()
	available, _ := systemMemorySources().available() // Without a known limit, the runtime keeps its default.
	limitRuntime(available)
	defer runtime.KeepAlive(newBallast(os.Getenv))
	e, err := server.OpenEdge(cfg)
	if err != nil {
		return explainStartError(err)
	}
	if slices.ContainsFunc([]net.Addr{e.APIAddr(), e.EnvoyAddr()}, isReachableFromOutside) && cfg.TLS == nil {
		cfg.Log.Warn("other machines connect without TLS: whoever can read that traffic sees the keys of requests, and can copy the "+
			"token to use up limits", "setting", "--listen-tls-cert and --listen-tls-key")
	}
	where := describeEdgeAddresses(e)
	fmt.Fprintln(stdout, "listening", where)
	running, ended := context.WithCancel(ctx)
	var background sync.WaitGroup
	background.Go(func() {
		if e.WaitReady(running) == nil {
			fmt.Fprintln(stdout, "ready", where)
		}
	})
	background.Go(func() { (&serviceManager{log: cfg.Log}).followEdge(running, e, cfg.ShutdownDelay) })
	err = e.Run(ctx)
	ended()
	background.Wait()
	return errors.Join(err, e.Close())
}

// describeEdgeAddresses returns the addresses of the edge's listeners, for the lines that it prints at its start.
func describeEdgeAddresses(e *server.Edge) string {
	var fields []string
	add := func(flag string, address net.Addr) {
		if address != nil {
			fields = append(fields, flag+"="+address.String())
		}
	}
	add("api", e.APIAddr())
	add("envoy", e.EnvoyAddr())
	add("http", e.HTTPAddr())
	return strings.Join(fields, " ")
}
