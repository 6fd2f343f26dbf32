package rpc_test

import (
	"crypto/rand"
	"testing"

	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
)

func TestKeyNoticesStayWithinTheCallersPolicies(t *testing.T) {
	t.Parallel()
	certs := newCertificates(t)
	n := startSecure(t, certs, 1, `version: 2
policies:
  bank: {strategy: fixedWindow, limit: 1, period: 1h}
  shop: {strategy: fixedWindow, limit: 1, period: 1h}
`, nil).leader()
	shop := tkcoordv1.NewEdgeClient(n.as(certs.of("shop", access.Edge, "shop")))
	stream, err := shop.Watch(t.Context(), &tkcoordv1.WatchRequest{EdgeId: "e"})
	expectCode(t, "Watch", err, codes.OK)
	m, err := stream.Recv()
	expectCode(t, "the first message", err, codes.OK)
	keys := tkcoordv1.NewKeysClient(n.as(certs.of("root", access.Operator)))
	for _, name := range []string{"bank", "shop"} {
		_, err := keys.TopUpKey(t.Context(), &tkcoordv1.TopUpKeyRequest{Policy: name, Key: "ann", Amount: 1, Reference: rand.Text()})
		expectCode(t, "TopUpKey", err, codes.OK)
	}
	for err == nil && len(m.KeyNotices) == 0 {
		m, err = stream.Recv()
	}
	if notices := m.GetKeyNotices(); len(notices) != 1 || notices[0].Policy != "shop" {
		t.Errorf("the edge got %v, %v", notices, err)
	}
}
