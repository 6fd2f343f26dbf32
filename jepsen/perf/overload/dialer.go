package overload

import (
	"context"
	"errors"
	"fmt"
	"log/slog"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"google.golang.org/grpc"
)

// A dialer connects callers to the cluster. Its exported fields are sent to the bystanders' process.
type dialer struct {
	Endpoints []string             // the nodes' gRPC addresses
	Certs     map[string]pki.Files // by the caller's name

	conns []*grpc.ClientConn
}

// dial returns a connection with the named caller's certificate, which lasts until closeConns.
func (d *dialer) dial(caller, address string) (*grpc.ClientConn, error) {
	tls, err := d.Certs[caller].Open(nil)
	if err != nil {
		return nil, err
	}
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(tls.Credentials()))
	if err != nil {
		return nil, err
	}
	d.conns = append(d.conns, conn)
	return conn, nil
}

// connect opens n connections for the named caller, spread over the nodes, and waits until each
// has carried a call.
func (d *dialer) connect(ctx context.Context, caller string, n int) (client, error) {
	ctx, cancel := context.WithTimeout(ctx, setupTimeout)
	defer cancel()
	var all client
	for i := range n {
		conn, err := d.dial(caller, d.Endpoints[i%nodeCount])
		if err != nil {
			return nil, err
		}
		all = append(all, throttlekitv1.NewRateLimiterClient(conn))
		if _, err := all[i].Check(ctx, &throttlekitv1.CheckRequest{Policy: floodPolicy}, grpc.WaitForReady(true)); err != nil {
			return nil, fmt.Errorf("connect as %s: %w", caller, err)
		}
	}
	return all, nil
}

// openEdge opens an edge with the SDK's default settings and the named caller's certificate.
func (d *dialer) openEdge(ctx context.Context, caller string) (*edge.Edge, error) {
	cfg, files := edge.DefaultConfig(), d.Certs[caller]
	cfg.Addresses, cfg.Logger = d.Endpoints, slog.New(slog.DiscardHandler)
	cfg.TLSFiles = edge.TLSFiles{Cert: files.Cert, Key: files.Key, CA: files.CA}
	return edge.Open(ctx, cfg)
}

func (d *dialer) closeConns() error {
	var errs []error
	for _, conn := range d.conns {
		errs = append(errs, conn.Close())
	}
	return errors.Join(errs...)
}
