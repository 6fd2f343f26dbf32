package rpc_test

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/server"
)

// Fleet and Monitor each require their own secret, for unary calls and for streams. The other
// services require none.
func TestServicesRequireSecrets(t *testing.T) {
	t.Parallel() // The test mostly waits.
	n := startNodes(t, 1, contractPolicies, func(c *server.Config) {
		c.FleetSecrets, c.MonitorSecrets = theSecret("f"), theSecret("m")
	}).nodes[0]
	with := func(header, secret string) context.Context {
		return metadata.AppendToOutgoingContext(t.Context(), header, secret)
	}
	watch := func(ctx context.Context) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		s, err := throttlekitv1.NewMonitorClient(n.conn).Watch(ctx, &throttlekitv1.WatchRequest{})
		if err != nil {
			return err
		}
		if header, err := s.Header(); err != nil || header != nil {
			return err
		}
		_, err = s.Recv()
		return err
	}
	snapshot := func(ctx context.Context) error {
		_, err := throttlekitv1.NewMonitorClient(n.conn).GetSnapshot(ctx, &throttlekitv1.GetSnapshotRequest{})
		return err
	}
	reserve := func(ctx context.Context) error {
		_, err := n.fleetClient().Reserve(ctx, &throttlekitv1.ReserveRequest{Policy: "none", Axis: throttlekitv1.Axis_AXIS_CONCURRENCY})
		return err
	}
	check := func(ctx context.Context) error {
		_, err := n.rate().Check(ctx, &throttlekitv1.CheckRequest{Policy: "window", Key: "k"})
		return err
	}
	for _, c := range []struct {
		name string
		call func(context.Context) error
		ctx  context.Context
		want codes.Code
		text string
	}{
		{"check", check, t.Context(), codes.OK, ""},
		{"reserve", reserve, t.Context(), codes.Unauthenticated, "fleet:"},
		{"reserve with Monitor's secret", reserve, with(reason.MonitorSecretHeader, "m"), codes.Unauthenticated, "fleet:"},
		{"reserve with the secret", reserve, with(reason.FleetSecretHeader, "f"), codes.NotFound, `fleet: no leasable policy "none"`},
		{"snapshot", snapshot, t.Context(), codes.Unauthenticated, "monitor:"},
		{"snapshot with Fleet's secret", snapshot, with(reason.FleetSecretHeader, "f"), codes.Unauthenticated, "monitor:"},
		{"snapshot with the secret", snapshot, with("authorization", "Bearer m"), codes.OK, ""},
		{"watch", watch, t.Context(), codes.Unauthenticated, "monitor:"},
		{"watch with the secret", watch, with(reason.MonitorSecretHeader, "m"), codes.OK, ""},
	} {
		err := c.call(c.ctx)
		if status.Code(err) != c.want || !strings.HasPrefix(status.Convert(err).Message(), c.text) {
			t.Errorf("%s: %v, want %v beginning with %q", c.name, err, c.want, c.text)
		}
	}
}

// theSecret returns a function that yields the secret s, or no secret if s is empty.
func theSecret(s string) func() []string {
	return func() []string { return strings.Fields(s) }
}
