package bench

import (
	"context"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/internal/ports"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
)

// A gubernator decides each request in one of its processes, in memory.
type gubernator struct{ baseline }

// startGubernator starts the processes with their default settings. They tell each other apart by IP
// address, so each has one of its own on loopback.
func startGubernator(ctx context.Context, c *Config) (*gubernator, error) {
	firstPort, err := ports.ReserveRange(3)
	if err != nil {
		return nil, err
	}
	g := &gubernator{baseline{name: "Gubernator"}}
	for i := range c.Nodes {
		name := fmt.Sprintf("g%d", i)
		at := func(offset int) string { return fmt.Sprintf("127.0.0.%d:%d", i+1, firstPort+offset) }
		env := []string{
			"GUBER_GRPC_ADDRESS=" + at(0), "GUBER_ADVERTISE_ADDRESS=" + at(0), "GUBER_HTTP_ADDRESS=" + at(1),
			"GUBER_PEER_DISCOVERY_TYPE=member-list", "GUBER_MEMBERLIST_NODE_NAME=" + name, "GUBER_INSTANCE_ID=" + name,
			"GUBER_MEMBERLIST_ADDRESS=" + at(2), "GUBER_MEMBERLIST_BIND_ADDRESS=" + at(2), "GUBER_MEMBERLIST_ADVERTISE_ADDRESS=" + at(0),
			fmt.Sprintf("GUBER_MEMBERLIST_KNOWN_NODES=127.0.0.1:%d", firstPort+2), "GUBER_LOG_LEVEL=error",
		}
		if err := g.start(c.Dir, name, at(0), []string{c.Gubernator}, env); err != nil {
			g.stop()
			return nil, err
		}
	}
	if err := g.waitReady(ctx, g.complete); err != nil {
		g.stop()
		return nil, err
	}
	return g, nil
}

// complete fails until a process knows all others: pb.gubernator.V1/HealthCheck has their number in
// field 3.
func (g *gubernator) complete(ctx context.Context, c *grpc.ClientConn) error {
	var req, res []byte
	if err := c.Invoke(ctx, "/pb.gubernator.V1/HealthCheck", &req, &res, grpc.ForceCodec(rawBytes{})); err != nil {
		return err
	}
	if n := field(res, 3); n != uint64(len(g.nodes)) {
		return fmt.Errorf("%d of %d processes know each other", n, len(g.nodes))
	}
	return nil
}

// admit has one request decided by pb.gubernator.V1/GetRateLimits, under a limit that is not reached.
func (g *gubernator) admit(ctx context.Context, c *grpc.ClientConn, key string) error {
	var limit []byte
	for i, s := range []string{benchPolicy, key} {
		limit = protowire.AppendString(protowire.AppendTag(limit, protowire.Number(1+i), protowire.BytesType), s)
	}
	for i, n := range []uint64{1, 1_000_000_000, uint64(measuredWindow.Milliseconds())} { // hits, limit and duration
		limit = protowire.AppendVarint(protowire.AppendTag(limit, protowire.Number(3+i), protowire.VarintType), n)
	}
	req := protowire.AppendBytes(protowire.AppendTag(nil, 1, protowire.BytesType), limit)
	var res []byte
	if err := c.Invoke(ctx, "/pb.gubernator.V1/GetRateLimits", &req, &res, grpc.ForceCodec(rawBytes{})); err != nil {
		return err
	}
	_, _, n := protowire.ConsumeTag(res)
	answer, _ := protowire.ConsumeBytes(res[max(0, n):])
	if field(answer, 2) != 1_000_000_000 || field(answer, 1) != 0 { // limit and status; a failure has no limit
		return fmt.Errorf("%w: %q", errDenied, answer)
	}
	return nil
}

// requests has callers make the requests of a demand.
func (g *gubernator) requests(ctx context.Context, d demand, took time.Duration) (sample, error) {
	keys := d.names()
	next := make([]func() int, gubernatorCallers)
	for i := range next {
		next[i] = d.draws(uint64(i))
	}
	return g.load(ctx, gubernatorCallers, took, func(ctx context.Context, c *grpc.ClientConn, caller, _ int) error {
		if err := g.admit(ctx, c, keys[next[caller]()]); err != nil {
			return fmt.Errorf("ask Gubernator: %w", err)
		}
		return nil
	})
}

const gubernatorCallers = 64

// field returns a varint of a message, 0 if it is not there.
func field(message []byte, want protowire.Number) (value uint64) {
	for len(message) > 0 {
		num, typ, n := protowire.ConsumeTag(message)
		if n < 0 {
			return 0
		}
		if num == want && typ == protowire.VarintType {
			value, _ = protowire.ConsumeVarint(message[n:])
			return value
		}
		m := protowire.ConsumeFieldValue(num, typ, message[n:])
		if m < 0 {
			return 0
		}
		message = message[n+m:]
	}
	return 0
}
