package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"

	"github.com/spf13/cobra"
)

// maxProbeBytes bounds the part of a response of /readyz that is read.
const maxProbeBytes = 4 << 10

func newHealthCommand(a *cli) *cobra.Command {
	var address string
	cmd := &cobra.Command{
		Use:     "health",
		GroupID: groupOther,
		Short:   "Check that the node on this machine is ready",
		Long: `Check that a node or an edge is ready for traffic, as its /readyz reports it.
The command needs no token or certificate. It is the health check of the
container image, which has no other HTTP client.

The exit code is 0 if it is ready, and 1 if it is not or does not respond.`,
		Example:           "  tkcoord health\n  tkcoord health --http 192.0.2.1:7703",
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if cmd.Flags().Changed("addr") {
				return usagef("--addr: this command does not use gRPC: give --http")
			}
			address = cmp.Or(address, os.Getenv(envName("http")), defaultServeOptions().http)
			ctx, cancel := context.WithTimeout(cmd.Context(), a.opts.timeout)
			defer cancel()
			if err := checkReady(ctx, dialAddress(address)); err != nil {
				return err
			}
			return a.print("ready\n")
		},
	}
	cmd.Flags().StringVar(&address, "http", "",
		"`address` that the node has as --http; the default is "+envName("http")+", or else "+defaultServeOptions().http)
	return cmd
}

// checkReady returns nil if /readyz at address reports a ready node, and otherwise the reason.
func checkReady(ctx context.Context, address string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+"/readyz", nil)
	if err != nil {
		return usagef("--http: got %q, want HOST:PORT", address)
	}
	direct := &http.Transport{DisableKeepAlives: true} // Unlike the default transport, it ignores HTTP_PROXY.
	res, err := direct.RoundTrip(req)
	if err != nil {
		return fmt.Errorf("%s: %w", address, rootCause(err))
	}
	defer res.Body.Close()
	if res.StatusCode == http.StatusOK {
		return nil
	}
	reason, err := io.ReadAll(io.LimitReader(res.Body, maxProbeBytes))
	return errors.Join(fmt.Errorf("%s: status %d: %s", address, res.StatusCode, reason), err)
}

// dialAddress returns an address at which this machine reaches a listener on address. The two differ
// only for a listener on all interfaces.
func dialAddress(address string) string {
	host, port, err := net.SplitHostPort(address)
	if err == nil && (host == "" || net.ParseIP(host).IsUnspecified()) {
		return net.JoinHostPort("127.0.0.1", port)
	}
	return address
}
