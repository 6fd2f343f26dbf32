package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"github.com/hashicorp/memberlist"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A Network replaces the operating system's network in tests. Addresses have the form host:port.
type Network interface {
	// Listen accepts stream connections at address.
	Listen(address string) (net.Listener, error)
	// ListenGossip returns the transport for gossip's packets and streams at address.
	ListenGossip(address string) (memberlist.Transport, error)
	// Dial opens a stream connection to address.
	Dial(ctx context.Context, address string) (net.Conn, error)
}

// listeners holds the listeners of a node or an edge process. A listener that is not configured is nil.
type listeners struct {
	grpc, http, raft, api, envoy net.Listener
	gossip                       memberlist.Transport // gossip is set only with a Config.Network.
	// opened has the slots of the listeners that are not nil.
	opened []listenerSlot
}

// A listenerSlot describes one field of listeners.
type listenerSlot struct {
	listener *net.Listener
	// name is that of the flag, and purpose completes "listen for" in an error.
	name, purpose string
	address       string
	isEnabled     bool
	// isFrontEnd is true if the listener serves the requests of clients through the guard.
	isFrontEnd bool
}

// listSlots returns the one list from which the listeners are opened, held, described and closed.
func (l *listeners) listSlots(cfg *Config) []listenerSlot {
	return []listenerSlot{
		{&l.grpc, "grpc", "gRPC", cfg.GRPCAddress, true, true},
		{&l.api, "api", "the HTTP API", cfg.API.Address, cfg.API.Address != "", true},
		{&l.envoy, "envoy", "Envoys", cfg.Envoy.Address, cfg.Envoy.Address != "", true},
		{&l.http, "http", "HTTP", cfg.HTTPAddress, cfg.HTTPAddress != "", false},
		{&l.raft, "raft", "raft", cfg.RaftAddress, !cfg.Node.IsStandalone, false},
	}
}

// open opens the listeners that cfg asks for. The caller must call close even if open fails.
func (l *listeners) open(cfg *Config) (err error) {
	if err := l.openSlots(cfg.Network, l.listSlots(cfg)); err != nil {
		return err
	}
	if cfg.Network != nil && !cfg.Node.IsStandalone {
		l.gossip, err = cfg.Network.ListenGossip(cfg.Node.Gossip.Bind)
		if err != nil {
			return fmt.Errorf("listen for gossip: %w", err)
		}
	}
	return nil
}

// openSlots opens the listeners of the slots that are enabled. network may be nil.
func (l *listeners) openSlots(network Network, slots []listenerSlot) (err error) {
	listen := func(address string) (net.Listener, error) { return net.Listen("tcp", address) }
	if network != nil {
		listen = network.Listen
	}
	for _, slot := range slots {
		if !slot.isEnabled {
			continue
		}
		*slot.listener, err = listen(slot.address)
		if err != nil {
			return fmt.Errorf("listen for %s: %w", slot.purpose, err)
		}
		l.opened = append(l.opened, slot)
	}
	return nil
}

// close closes the listeners that their servers have not closed already.
func (l *listeners) close() error {
	var errs []error
	for _, slot := range l.opened {
		if err := (*slot.listener).Close(); !errors.Is(err, net.ErrClosed) {
			errs = append(errs, err)
		}
	}
	if l.gossip != nil {
		errs = append(errs, l.gossip.Shutdown())
	}
	return errors.Join(errs...)
}

// useNetwork routes Raft, gossip and the link to the parent through cfg.Network.
func (cfg *Config) useNetwork(gossip memberlist.Transport) {
	network, timing := cfg.Network, cfg.Node.Gossip.Timing
	cfg.Node.RaftDial = func(address string, timeout time.Duration) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		defer cancel()
		return network.Dial(ctx, address)
	}
	cfg.Node.Gossip.Timing = func() *memberlist.Config {
		c := timing()
		c.Transport = gossip
		return c
	}
	cfg.Parent.Options = append(slices.Clip(cfg.Parent.Options), grpc.WithContextDialer(network.Dial))
}

// describeListeners returns the value of DiagnosticsResponse.listeners.
func (s *Server) describeListeners() (all []*tkcoordv1.Listener) {
	cfg := &s.cfg
	requiresTLS := cfg.GRPCTLS != nil && !cfg.AcceptsPlaintext
	for _, slot := range s.listeners.opened {
		d := &tkcoordv1.Listener{Name: slot.name, Address: (*slot.listener).Addr().String()}
		isInsecure := slot.name == "envoy" && cfg.Envoy.Insecure
		switch {
		case slot.isFrontEnd && !isInsecure:
			d.Encrypted, d.Authenticates = requiresTLS || cfg.IsBehindProxy, !s.guard.IsAuthDisabled()
		case slot.name == "http":
			d.Authenticates = cfg.metricsCallers() != nil
		case slot.name == "raft":
			d.Encrypted, d.Authenticates = cfg.Node.TLS != nil, cfg.Node.TLS != nil || cfg.Node.Secrets != nil
		}
		all = append(all, d)
	}
	if !cfg.Node.IsStandalone {
		hasKey := len(s.node.GossipKeyFingerprints()) > 0
		all = append(all, &tkcoordv1.Listener{Name: "gossip", Address: cfg.Node.Gossip.Bind, Encrypted: hasKey, Authenticates: hasKey})
	}
	return all
}

// addressOf returns the local address of l, or nil if l is nil.
func addressOf(l net.Listener) net.Addr {
	if l == nil {
		return nil
	}
	return l.Addr()
}

// advertisedAddress returns the address of l with its host replaced by host, unless host is empty.
// It returns "" if l is nil.
func advertisedAddress(l net.Listener, host string) string {
	if l == nil {
		return ""
	}
	ip, port, _ := net.SplitHostPort(l.Addr().String()) // A listener's address always has a port.
	return net.JoinHostPort(cmp.Or(host, ip), port)
}
