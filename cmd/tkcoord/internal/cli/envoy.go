package cli

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/spf13/pflag"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/envoy"
	"github.com/tkcoord/tkcoord/server/envoy/quota"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/server/rpc"
)

// envoyOptions are the settings of the listener for Envoys.
type envoyOptions struct {
	address  string // "" for no listener
	insecure bool
	handover time.Duration
}

func (o *envoyOptions) register(f *pflag.FlagSet, about string) {
	f.StringVar(&o.address, "envoy", "", "`address` for Envoy's rate limit services, such as 127.0.0.1:7704; "+about)
	f.BoolVar(&o.insecure, "envoy-insecure", false, "serve --envoy without TLS and roles: anyone who reaches it may use up budgets")
	f.DurationVar(&o.handover, "envoy-handover", quota.DefaultConfig().Handover, "how long a quota assignment may take to reach an Envoy; one that takes longer can be spent after its window")
}

// validate reports a setting that is out of range. exposed says that the node may listen beyond this machine.
func (o *envoyOptions) validate(exposed bool) error {
	if o.address == "" {
		return nil
	}
	host, port, err := net.SplitHostPort(o.address)
	if err == nil {
		_, err = strconv.ParseUint(port, 10, 16)
	}
	switch {
	case err != nil:
		return fmt.Errorf("--envoy: got %q, want HOST:PORT", o.address)
	case host != "localhost" && !net.ParseIP(host).IsLoopback() && !exposed && !o.insecure:
		return fmt.Errorf("--envoy: %q is reachable from other machines, and there is no TLS: add --envoy-insecure if everyone who reaches it may use up budgets", o.address)
	case o.handover < 0 || o.handover > quota.MaxHandover:
		return fmt.Errorf("--envoy-handover: got %v, want 0 to %v", o.handover, quota.MaxHandover)
	}
	return nil
}

// ofNode returns valid settings for node i of a development cluster.
func (o envoyOptions) ofNode(i int) envoyOptions {
	host, port, _ := net.SplitHostPort(o.address)
	if n, _ := strconv.Atoi(port); n != 0 {
		o.address = net.JoinHostPort(host, strconv.Itoa(n+10*i))
	}
	return o
}

// An envoyDoor is the listener for Envoys. The zero value does nothing.
type envoyDoor struct {
	listener net.Listener
	server   *envoy.Server
}

// openEnvoy makes the server of the listener, if there is one.
func (p *process) openEnvoy(c *processConfig, hub *monitor.Hub, record *rpc.Recorder) (err error) {
	if p.envoy.listener == nil {
		return nil
	}
	q := quota.DefaultConfig()
	q.Edge.EdgeID, q.Exchange = tierPrefix+p.node.ID()+":envoy", p.server.Exchange
	q.Edge.Monotonic, q.Edge.Logger, q.Handover = c.node.Clocks.Monotonic, c.log, c.envoy.handover
	q.Reported = func(of *policy.Policy, key string, allowed, denied int64) {
		hub.Traffic(monitor.Traffic{Policy: of.Name, Strategy: string(of.Strategy), Key: key, Admitted: allowed, Denied: denied, Limit: int64(of.Limit)})
	}
	cfg := envoy.Config{
		Ready: p.readyForEnvoys(len(c.parent.Addresses) > 0), Policies: p.server.Policies, Clock: p.node.ClusterTime, Tier: p.tier, Peek: p.server.Peek,
		Consume: p.server.Consume, Record: record.StackDecision, Quota: q, Meter: p.metrics.meter(), Log: c.log,
	}
	if !c.envoy.insecure {
		cfg.Credentials, cfg.Authorize, cfg.GuardStream = p.server.Credentials(), p.server.Authorize, p.server.GuardStream
	}
	p.envoy.server, err = envoy.NewServer(cfg)
	return err
}

// readyForEnvoys returns envoy.Config.Ready. A new region must first have the policies of its root, or it would know no domain.
func (p *process) readyForEnvoys(region bool) func() error {
	var mirrored atomic.Bool
	return func() error {
		if err := p.node.Ready(); err != nil || !region || mirrored.Load() {
			return err
		}
		p.node.Replica().Query(func(m *fsm.Machine) { mirrored.Store(m.Parent().Mirrored != 0) })
		if !mirrored.Load() {
			return errors.New("the policies of the root have not come yet")
		}
		return nil
	}
}

// describe returns the address after a prefix, "" without a listener.
func (d envoyDoor) describe(prefix string) string {
	if d.listener == nil {
		return ""
	}
	return prefix + d.listener.Addr().String()
}

func (d envoyDoor) run(ctx context.Context) error {
	if d.listener == nil {
		return nil
	}
	return d.server.Run(ctx, d.listener)
}

func (d envoyDoor) drain() {
	if d.listener != nil {
		d.server.Drain()
	}
}

func (d envoyDoor) close() error {
	if d.listener == nil {
		return nil
	}
	return ignoreClosed(d.listener.Close())
}

// envoyLine says where the nodes of a development cluster serve Envoys, "" if they do not.
func (c *devCluster) envoyLine() (line string) {
	for _, x := range append([]*devCluster{c}, c.regions...) {
		for _, m := range x.members {
			line += m.proc.envoy.describe(" ")
		}
	}
	if line == "" {
		return ""
	}
	return fold("", "for Envoy:"+line)
}
