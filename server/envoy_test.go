package server_test

import (
	"testing"

	"github.com/tkcoord/tkcoord/server/servertest"
)

func TestNewRegionServesNoEnvoys(t *testing.T) {
	t.Parallel()
	s := servertest.NewCluster(t, "domain: d").Nodes[0].Server()
	if err := s.EnvoyReady(false); err != nil {
		t.Errorf("a root cluster is not ready for Envoy: %v", err)
	}
	if s.EnvoyReady(true) == nil {
		t.Error("a region is ready for Envoy before it has received any policies")
	}
}
