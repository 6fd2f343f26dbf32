package bench

import (
	"context"
	"fmt"
	"net"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/tkcoord/tkcoord/internal/ports"
)

// gcraScript is the generic cell rate algorithm as Redis users usually run it: one key holds the
// theoretical arrival time, by the server's clock, and expires when the burst is available again.
// ARGV has the emission interval in milliseconds and the burst. The script returns whether the
// request is allowed, the remaining requests, and the milliseconds until a retry and until the reset.
var gcraScript = redis.NewScript(`
local interval, burst = tonumber(ARGV[1]), tonumber(ARGV[2])
local time = redis.call("TIME")
local now = time[1] * 1000 + time[2] / 1000
local arrival = math.max(tonumber(redis.call("GET", KEYS[1])) or now, now)
local slack = now + burst * interval - (arrival + interval)
if slack < 0 then
	return {0, 0, math.ceil(-slack), math.ceil(arrival - now)}
end
local reset = math.ceil(arrival + interval - now)
redis.call("SET", KEYS[1], arrival + interval, "PX", reset)
return {1, math.floor(slack / interval), 0, reset}
`)

// A redisGroup is a Redis or Valkey primary with its replicas, which decides checks with gcraScript.
type redisGroup struct {
	baseline
	client *redis.Client // of the primary, with a connection for each caller
	// acks is the number of replicas that must have a write before a check returns. With the
	// primary they are a majority, as in Raft.
	acks int
}

// startRedis starts one process that writes nothing to disk or, if durable is true, as many
// processes as there are nodes, which all sync their append-only file after each write.
func startRedis(ctx context.Context, c *Config, name string, durable bool) (_ *redisGroup, err error) {
	g, processes := &redisGroup{baseline: baseline{name: name}}, 1
	if durable {
		g.name, g.acks, processes = "durable-"+name, c.Nodes/2, c.Nodes
	}
	defer func() {
		if err != nil {
			g.stop()
		}
	}()
	for i := range processes {
		if err := g.startProcess(c, i, durable); err != nil {
			return nil, err
		}
	}
	// A repeated script would count twice, so the client must not retry.
	g.client = redis.NewClient(&redis.Options{Addr: g.clients[0], PoolSize: checkCallers, MaxRetries: -1})
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for {
		notReady := gcraScript.Load(ctx, g.client).Err()
		if notReady == nil {
			notReady = g.decide(ctx, "ready", processes-1)
		}
		if notReady == nil {
			return g, nil
		}
		if err := pause(ctx, 50*time.Millisecond); err != nil {
			return nil, fmt.Errorf("%s is not ready: %w: %w", g.name, notReady, err)
		}
	}
}

// startProcess starts the primary if i is 0, and otherwise a replica.
func (g *redisGroup) startProcess(c *Config, i int, durable bool) error {
	address, err := ports.Reserve()
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp(c.Dir, g.name+"-")
	if err != nil {
		return err
	}
	ip, port, _ := net.SplitHostPort(address) // Reserve returns a valid address.
	argv := []string{c.Redis, "--bind", ip, "--port", port, "--dir", dir, "--save", ""}
	if durable {
		argv = append(argv, "--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0")
	}
	if i > 0 {
		ip, port, _ := net.SplitHostPort(g.clients[0])
		argv = append(argv, "--replicaof", ip, port)
	}
	return g.start(c.Dir, fmt.Sprintf("r%d", i), address, argv, nil)
}

// check has one request decided, under a limit that is not reached.
func (g *redisGroup) check(ctx context.Context, key string) error { return g.decide(ctx, key, g.acks) }

// decide runs the script, and waits until the given number of replicas have its write. Both
// commands travel in one pipeline, because WAIT covers only the writes of its own connection.
func (g *redisGroup) decide(ctx context.Context, key string, acks int) error {
	const waitTimeoutMillis = 2000
	pipe := g.client.Pipeline()
	decision := gcraScript.EvalSha(ctx, pipe, []string{key}, float64(strictPeriod.Milliseconds())/strictLimit, strictLimit)
	var wait *redis.Cmd
	if acks > 0 {
		wait = pipe.Do(ctx, "WAIT", acks, waitTimeoutMillis)
	}
	if _, err := pipe.Exec(ctx); err != nil {
		return err
	}
	if fields, err := decision.Int64Slice(); err != nil || fields[0] != 1 {
		return fmt.Errorf("%w: %v", errDenied, decision)
	}
	if acks > 0 {
		if got, err := wait.Int(); err != nil || got < acks {
			return fmt.Errorf("too few replicas have the write: %v", wait)
		}
	}
	return nil
}

func (g *redisGroup) stop() {
	if g.client != nil {
		_ = g.client.Close() // No call is in flight.
	}
	g.baseline.stop()
}
