package server

import (
	"github.com/tkcoord/tkcoord/internal/handshake"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/strategy"
	"github.com/tkcoord/tkcoord/server/envoy"
	"github.com/tkcoord/tkcoord/server/envoy/quota"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/monitor"
)

// openEnvoy creates the server for the Envoy listener, if the node has one.
func (s *Server) openEnvoy() (err error) {
	if s.listeners.envoy == nil {
		return nil
	}
	quotas := quota.DefaultConfig()
	quotas.Limits, quotas.Bounds = s.cfg.Limits.Quota, s.node.Bounds()
	quotas.DeliveryDelay = s.cfg.Envoy.DeliveryDelay
	quotas.Edge.EdgeID = nodeEdgePrefix + s.node.ID() + ":envoy"
	quotas.Exchange = s.services.Edges.Exchange
	quotas.Edge.Monotonic = s.cfg.Node.Clocks.Monotonic
	quotas.Edge.Logger = s.log
	quotas.Reported = func(p *policy.Policy, key string, allowed, denied int64) {
		s.hub.RecordTraffic(monitor.Traffic{
			Policy: p.Name, Strategy: string(p.ContractStrategy()), Key: key, Admitted: allowed, Limit: int64(p.Limit),
			Refused: monitor.ReasonCounts{strategy.ReasonLimit: denied}, // An Envoy does not report why it has denied a request.
		})
		s.services.Decider().SampleLeaseOnly(p.Name, allowed)
	}
	quotas.Shadowed = func(p *policy.Policy, key string, n int64) {
		s.hub.RecordShadowed(p.Name, key, strategy.ReasonLimit, n)
	}
	cfg := envoy.Config{
		HasRules:    func() bool { return s.node.CheckJoined() == nil && s.node.CheckTraffic() == nil },
		IsReady:     func() bool { return s.services.ServiceHealth().IsReady() },
		Credentials: s.guard.InsecureCredentials(handshake.Envoy),
		Gate:        s.guard.Gate(),
		GateName:    s.guard.GateName,
		Tap:         s.guard.Tap,
		Policies:    s.catalog.Policies,
		WatchKeys:   s.services.WatchKeys,
		Clock:       s.node.ClusterTime,
		Decider:     s.services.Decider(),
		Refund:      s.router.Refund,
		Settle:      s.router.SettleForEnvoy,
		Quota:       quotas,
		Meter:       s.metrics.meter(),
		Log:         s.log,
	}
	if !s.cfg.Envoy.Insecure {
		cfg.Credentials, cfg.Authorize, cfg.GuardStream = s.guard.Credentials(handshake.Envoy), s.guard.Authorize, s.guard.GuardStream
		cfg.Owner = guard.OwnerOf
	}
	s.envoy, err = envoy.NewServer(cfg)
	return err
}
