package guard

import (
	"net"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
)

func TestOnThisMachine(t *testing.T) {
	for address, want := range map[string]bool{
		"127.0.0.1:4711":             true,
		"127.9.8.7:1":                true,
		"[::1]:4711":                 true,
		"[::ffff:127.0.0.1]:4711":    true,
		"ipv4:127.0.0.1:4711":        true,
		"ipv6:[::1]:4711":            true,
		"ipv6:%5B::1%5D:4711":        false,
		"::1":                        true,
		"localhost:80":               true,
		"unix:/tmp/s":                true,
		"unix:@abstract":             true,
		"10.0.0.1:4711":              false,
		"[2001:db8::1]:4711":         false,
		"[::ffff:10.0.0.1]:4711":     false,
		"localhost.example.com:80":   false,
		"127.0.0.1.example.com:80":   false,
		"example.com:127":            false,
		"0.0.0.0:80":                 false,
		"[::]:80":                    false,
		"":                           false,
		"128.0.0.1:80":               false,
		"ipv4:10.0.0.1:4711":         false,
		"[fe80::1%lo]:80":            false,
		"unixy:/tmp/s":               false,
		"[::ffff:127.0.0.1.9]:80":    false,
		"127.0.0.1":                  true,
		"ipv4:127.0.0.1":             true,
		"[::1]":                      true,
		"bufconn":                    false,
		"@":                          false,
		"127.0.0.1:80:90":            false,
		"2130706433:80":              false,
		"0x7f000001:80":              false,
		"0177.0.0.1:80":              false,
		"[::ffff:7f00:1]:80":         true,
		"LOCALHOST:80":               false,
		"[0:0:0:0:0:0:0:1]:80":       true,
		"[::127.0.0.1]:80":           false,
		"ipv6:[::ffff:127.0.0.1]:80": true,
	} {
		if got := isLocalAddress("tcp", address); got != want {
			t.Errorf("isLocalAddress(tcp, %q) = %v", address, got)
		}
	}
	if !isLocalAddress("unix", "@") || !isLocalAddress("unix", "") {
		t.Error("a unix socket without a name is not on this machine")
	}
}

func TestSecretGate(t *testing.T) {
	near, far := &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 9}, &net.TCPAddr{IP: net.IPv4(10, 0, 0, 1), Port: 9}
	open := &secretGate{name: "fleet", header: reason.FleetSecretHeader, secrets: secretsOf(nil)}
	// During a rotation, two secrets are valid.
	locked := &secretGate{name: "fleet", header: reason.FleetSecretHeader, secrets: func() []string {
		return []string{"pass word", "next"}
	}}
	for _, c := range []struct {
		name string
		gate *secretGate
		from net.Addr
		show []string // metadata
		want bool
	}{
		{"no secret, near", open, near, nil, true},
		{"no secret, far", open, far, nil, false},
		{"no secret, far, shows one", open, far, []string{reason.FleetSecretHeader, "x"}, false},
		{"no secret, near, shows one", open, near, []string{reason.FleetSecretHeader, "x"}, true},
		{"no secret, from nowhere", open, nil, nil, false},
		{"near without", locked, near, nil, false},
		{"near with", locked, near, []string{reason.FleetSecretHeader, "pass word"}, true},
		{"far with", locked, far, []string{reason.FleetSecretHeader, "pass word"}, true},
		{"far, other header", locked, far, []string{reason.MonitorSecretHeader, "pass word"}, false},
		{"the next one", locked, far, []string{reason.FleetSecretHeader, "next"}, true},
		{"wrong", locked, near, []string{reason.FleetSecretHeader, "pass wor"}, false},
		{"longer", locked, near, []string{reason.FleetSecretHeader, "pass word "}, false},
		{"only the first counts", locked, near, []string{reason.FleetSecretHeader, "wrong", reason.FleetSecretHeader, "pass word"}, false},
		{"empty, then bearer", locked, near, []string{reason.FleetSecretHeader, "", "authorization", "Bearer pass word"}, true},
		{"wrong, then bearer", locked, near, []string{reason.FleetSecretHeader, "wrong", "authorization", "Bearer pass word"}, false},
		{"bearer", locked, far, []string{"authorization", "bEaReR \t pass word"}, true},
		{"bearer, second", locked, far, []string{"authorization", "Basic x", "authorization", "Bearer pass word"}, false},
		{"bearer without a blank", locked, far, []string{"authorization", "Bearerpass word"}, false},
		{"bearer without a token", locked, far, []string{"authorization", "Bearer "}, false},
		{"basic", locked, far, []string{"authorization", "Basic pass word"}, false},
		{"bare", locked, far, []string{"authorization", "pass word"}, false},
	} {
		ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs(c.show...))
		if c.from != nil {
			ctx = peer.NewContext(ctx, &peer.Peer{Addr: c.from})
		}
		err := c.gate.authorize(grpcArrival(ctx))
		if (err == nil) != c.want {
			t.Errorf("%s: %v", c.name, err)
		}
		if err != nil && (status.Code(err) != codes.Unauthenticated || !strings.HasPrefix(status.Convert(err).Message(), "fleet: ") ||
			strings.Contains(err.Error(), "pass word")) {
			t.Errorf("%s: %v, want Unauthenticated, fleet: ..., and no secret", c.name, err)
		}
	}
}

// Without TLS, tokens and a Fleet secret, a relayed Reserve must come from this machine, just like
// a direct one.
func TestRemoteFleetLease(t *testing.T) {
	g := &Guard{fleetGate: secretGate{name: "fleet", header: reason.FleetSecretHeader, secrets: secretsOf(nil)}}
	for ip, want := range map[string]codes.Code{"127.0.0.1": codes.OK, "10.0.0.9": codes.Unauthenticated} {
		ctx := peer.NewContext(t.Context(), &peer.Peer{Addr: &net.TCPAddr{IP: net.ParseIP(ip)}})
		if err := g.AuthorizeRelayed(ctx, nil, Forwarded{Method: throttlekitv1.Fleet_Reserve_FullMethodName}); status.Code(err) != want {
			t.Errorf("from %s: %v, want %v", ip, err, want)
		}
	}
}
