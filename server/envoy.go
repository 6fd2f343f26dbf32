package server

import (
	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/server/envoy"
)

// openEnvoy creates the server for the Envoy listener, if the node has one.
func (s *Server) openEnvoy() (err error) {
	if s.listeners.envoy == nil {
		return nil
	}
	cfg := envoy.Config{
		HasRules:    func() bool { return s.node.CheckJoined() == nil && s.node.CheckTraffic() == nil },
		IsReady:     func() bool { return s.services.ServiceHealth().IsReady() },
		Credentials: s.guard.InsecureCredentials(handshake.Envoy),
		Gate:        s.guard.Gate(),
		GateName:    s.guard.GateName,
		Tap:         s.guard.Tap,
		Policies:    s.catalog.Policies,
		Clock:       s.node.ClusterTime,
		Decider:     s.services.Decider(),
		Refund:      s.router.Refund,
		Settle:      s.router.SettleForEnvoy,
		Meter:       s.metrics.meter(),
		Log:         s.log,
	}
	if !s.cfg.Envoy.Insecure {
		cfg.Credentials, cfg.Authorize = s.guard.Credentials(handshake.Envoy), s.guard.Authorize
	}
	s.envoy, err = envoy.NewServer(cfg)
	return err
}
