package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/server/envoy/gateway"
)

// relayOptions are the flags of tkcoord envoy-gateway.
type relayOptions struct {
	name           string
	envoyAddresses []string
	listenHost     string
}

func newEnvoyGatewayCommand(a *cli) *cobra.Command {
	var o relayOptions
	cmd := &cobra.Command{
		Use:     "envoy-gateway",
		GroupID: groupOther,
		Short:   "Run as the rate limit service of Envoy Gateway",
		Long: `Run the relay that takes the place of Envoy Gateway's envoy-ratelimit. It turns
the gateway's rules into the policies envoy-gateway:NAME:*, and passes the calls
of the gateway's Envoys on to the nodes. It needs the role gateway for those
policies. In the image, /bin/ratelimit runs this command.

Each flag can also be set in the environment, such as TKCOORD_GATEWAY_NAME. The
relay serves Envoys at the port 8081 and /healthcheck at the port 8080. It reads
these variables, which the gateway sets: CONFIG_GRPC_XDS_SERVER_URL,
CONFIG_GRPC_XDS_NODE_ID, CONFIG_GRPC_XDS_CLIENT_TLS_CERT,
CONFIG_GRPC_XDS_CLIENT_TLS_KEY, CONFIG_GRPC_XDS_SERVER_TLS_CACERT,
GRPC_SERVER_TLS_CERT, GRPC_SERVER_TLS_KEY, GRPC_SERVER_TLS_CA_CERT and, for
/metrics, PROMETHEUS_ADDR.`,
		Example:           "  tkcoord envoy-gateway --gateway-name main --addr 192.0.2.1 --tls-dir tls",
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			cfg, err := a.configureRelay(cmd, &o)
			if err != nil {
				return err
			}
			return runRelay(cmd.Context(), cfg, o.listenHost)
		},
	}
	f := cmd.Flags()
	f.StringVar(&o.name, "gateway-name", "", "`name` of this installation of Envoy Gateway, which is part of its policies' names; required")
	f.StringSliceVar(&o.envoyAddresses, "envoy-addr", nil,
		"`addresses` of the nodes' listeners for Envoy; the default is the hosts of --addr with the port 7704")
	f.StringVar(&o.listenHost, "gateway-host", "", "IP `address` on which the relay listens; the default is all addresses")
	return cmd
}

// configureRelay completes o from the environment, and returns the relay's configuration.
func (a *cli) configureRelay(cmd *cobra.Command, o *relayOptions) (cfg gateway.Config, _ error) {
	if err := resolveSettings(cmd.LocalNonPersistentFlags(), "", os.Getenv); err != nil {
		return cfg, usageError{err}
	}
	if err := access.CheckLabel("--gateway-name or "+envName("gateway-name"), o.name); err != nil {
		return cfg, usageError{err}
	}
	c, err := a.connect(cmd)
	if err != nil {
		return cfg, err
	}
	var missing []error
	getRequired := func(name string) string {
		value := os.Getenv(name)
		if value == "" {
			missing = append(missing, fmt.Errorf("%s is not set", name))
		}
		return value
	}
	cfg = gateway.Config{
		Name: o.name, NodeAddresses: c.addrs, EnvoyAddresses: o.envoyAddresses,
		NodeOptions:       []grpc.DialOption{grpc.WithTransportCredentials(c.creds)},
		ControllerAddress: getRequired("CONFIG_GRPC_XDS_SERVER_URL"), NodeID: getRequired("CONFIG_GRPC_XDS_NODE_ID"),
		Log: newLogger(a.stderr, "info", "text"),
	}
	serverFiles := pki.Files{
		Cert: getRequired("GRPC_SERVER_TLS_CERT"), Key: getRequired("GRPC_SERVER_TLS_KEY"), CA: getRequired("GRPC_SERVER_TLS_CA_CERT"),
	}
	clientFiles := pki.Files{
		Cert: getRequired("CONFIG_GRPC_XDS_CLIENT_TLS_CERT"), Key: getRequired("CONFIG_GRPC_XDS_CLIENT_TLS_KEY"),
		CA: getRequired("CONFIG_GRPC_XDS_SERVER_TLS_CACERT"),
	}
	if len(missing) > 0 {
		return cfg, usageError{errors.Join(missing...)}
	}
	if c.token != nil {
		cfg.NodeOptions = append(cfg.NodeOptions, grpc.WithPerRPCCredentials(c.token))
	}
	if len(o.envoyAddresses) == 0 {
		for _, address := range c.addrs {
			host, _, _ := net.SplitHostPort(address) // connect has completed the addresses.
			cfg.EnvoyAddresses = append(cfg.EnvoyAddresses, net.JoinHostPort(host, "7704"))
		}
	}
	for _, address := range cfg.EnvoyAddresses {
		if _, _, err := net.SplitHostPort(address); err != nil {
			return cfg, usagef("--envoy-addr: got %q, want HOST:PORT", address)
		}
	}
	server, serverErr := serverFiles.Open(cfg.Log)
	client, clientErr := clientFiles.Open(cfg.Log)
	if err := cmp.Or(serverErr, clientErr); err != nil {
		return cfg, err
	}
	cfg.Credentials, cfg.ControllerOptions = server.Credentials(), []grpc.DialOption{grpc.WithTransportCredentials(client.Credentials())}
	return cfg, nil
}

// runRelay runs a relay until ctx ends, at the ports that Envoy Gateway expects.
func runRelay(ctx context.Context, cfg gateway.Config, host string) error {
	addresses := []string{net.JoinHostPort(host, "8081"), net.JoinHostPort(host, "8080")}
	if metrics := os.Getenv("PROMETHEUS_ADDR"); metrics != "" {
		addresses = append(addresses, metrics)
	}
	var listeners []net.Listener
	for _, address := range addresses {
		l, err := net.Listen("tcp", address)
		if err != nil {
			return err
		}
		defer l.Close()
		listeners = append(listeners, l)
	}
	if os.Getenv("TRACING_ENABLED") == "true" {
		cfg.Log.Warn("the relay exports no spans, although the gateway's rateLimit.telemetry.tracing is set")
	}
	cfg.Log.Info("listening", "addresses", addresses, "version", buildVersion())
	relay := gateway.New(cfg)
	web := &http.Server{Handler: relay.Handler(), ReadTimeout: 10 * time.Second, WriteTimeout: 10 * time.Second}
	group, ctx := errgroup.WithContext(ctx)
	for _, l := range listeners[1:] {
		group.Go(func() error {
			if err := web.Serve(l); !errors.Is(err, http.ErrServerClosed) {
				return err
			}
			return nil
		})
	}
	group.Go(func() error {
		defer web.Close()
		return relay.Run(ctx, listeners[0])
	})
	return group.Wait()
}
