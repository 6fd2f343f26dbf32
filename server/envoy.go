package server

import (
	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/server/envoy"
)

// openEnvoy creates the server for the Envoy listener. A node without that listener still serves the calls that edges pass on.
func (s *Server) openEnvoy() (err error) {
	cfg := envoy.Config{
		HasRules:      func() bool { return s.node.CheckJoined() == nil && s.node.CheckTraffic() == nil },
		IsReady:       func() bool { return s.services.ServiceHealth().IsReady() },
		Credentials:   s.guard.InsecureCredentials(handshake.Envoy),
		Authorize:     s.guard.AuthorizeAnyone,
		Gate:          s.guard.Gate(),
		GateName:      s.guard.GateName,
		Tap:           s.guard.Tap,
		Registrar:     s.guard.Registrar,
		CountResponse: s.guard.CountResponse,
		NoteMistake:   s.guard.NoteEnvoyMistake,
		Policies:      s.catalog.Policies,
		Clock:         s.node.ClusterTime,
		Decide:        s.services.Decider().Decide,
		Refund:        s.router.Refund,
		Settle:        s.router.SettleForEnvoy,
		Meter:         s.metrics.meter(),
		Log:           s.log,
	}
	if !s.cfg.Envoy.Insecure {
		cfg.Credentials, cfg.Authorize = s.guard.Credentials(handshake.Envoy), s.guard.Authorize
	}
	s.envoy, err = envoy.NewServer(cfg)
	return err
}
