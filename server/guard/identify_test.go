package guard

import (
	"reflect"
	"testing"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// The caller header is trusted only if a node sends it.
func TestCallerHeader(t *testing.T) {
	ann := &incoming.Caller{
		Identity: access.Identity{Name: "ann", Role: access.Operator}, Via: incoming.ByCertificate, Address: "10.0.0.9:1",
	}
	sent, _ := metadata.FromOutgoingContext(incoming.ForwardContext(incoming.WithCaller(t.Context(), ann), "n9", 0))
	from := func(sender *incoming.Caller) *arrival {
		p := &peer.Peer{AuthInfo: connInfo{caller: sender}}
		return grpcArrival(peer.NewContext(metadata.NewIncomingContext(t.Context(), sent), p))
	}
	secure := &Guard{cfg: Config{TLS: new(pki.TLS)}}
	for role, want := range map[access.Role]string{access.Node: "ann", access.Operator: "x1", access.Client: "x1", access.None: "x1"} {
		sender := &incoming.Caller{Identity: access.Identity{Name: "x1", Role: role}, Via: incoming.ByCertificate}
		if c, forwardedByNode, _ := secure.identify(from(sender)); c.Name != want || forwardedByNode != (role == access.Node) {
			t.Errorf("as %q it is %+v, forwardedByNode %v; want %s", role, c, forwardedByNode, want)
		}
	}
	// A node without authentication does not trust the name in the header.
	c, _, _ := new(Guard).identify(from(&incoming.Caller{}))
	if want := (&incoming.Caller{Address: ann.Address, Node: "n9"}); !reflect.DeepEqual(c, want) {
		t.Errorf("a node without authentication trusts %+v", c)
	}
}
