package server

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/service"
	"github.com/tkcoord/tkcoord/transport"
)

// These timeouts bound how long a starting standalone node holds the connections of clients; see delayClients.
const (
	// maxDelayForJoin lets an operator reach a node that does not get ready.
	maxDelayForJoin = 30 * time.Second
	// maxDelayForPolicies keeps a slow read of the file, or a preview that visits many keys, from delaying decisions for long.
	maxDelayForPolicies = 2 * time.Second
)

// policyFileTimeout bounds one attempt to apply the policy file, which may visit all keys.
const policyFileTimeout = 5 * time.Minute

// These are the occasions on which a node applies its policy file, for its log and for the history of the policies.
const (
	atStart   = "at the start"
	afterEdit = "after an edit"
	onHangup  = "on SIGHUP"
)

// startStandalone bootstraps a standalone node if it is new, applies its policy file, and closes s.started. It returns an error if the
// node refuses the file and has never had policies, because such a node could serve nobody.
func (s *Server) startStandalone(ctx context.Context) error {
	delay := time.AfterFunc(maxDelayForJoin, s.releaseClients)
	defer delay.Stop()
	err := s.node.BootstrapAlone(ctx)
	if err == nil {
		err = s.waitJoined(ctx)
	}
	var hasHadPolicies bool
	if err == nil {
		s.node.Replica().Query(func(m *fsm.Machine) {
			hasHadPolicies = m.PolicyVersion() > 0
			err = transport.CheckNoParent(m)
		})
	}
	if err == nil {
		delay.Reset(maxDelayForPolicies)
		err = s.applyPolicyFile(ctx, atStart, service.AnyRevision)
	}
	if ctx.Err() != nil {
		return nil //nolint:nilerr // The node was stopped during its start.
	}
	refusal, isRefusal := errors.AsType[*service.RefusedFileError](err)
	switch {
	case isRefusal && hasHadPolicies:
		s.logRefusal(refusal, atStart)
	case isRefusal:
		return fmt.Errorf("apply the policy file: %w", err)
	case err != nil:
		return err
	}
	s.releaseClients()
	close(s.started)
	return nil
}

// ReloadPolicies applies Config.PolicyFile again at once, if there is one, and logs the result. It waits for the node's start.
func (s *Server) ReloadPolicies(ctx context.Context) {
	if s.cfg.PolicyFile != nil && s.WaitReady(ctx) == nil {
		s.reloadPolicyFile(ctx, onHangup, service.AnyRevision)
	}
}

// followPolicyFile applies each edit of Config.PolicyFile, if there is one, from the node's start until ctx ends.
func (s *Server) followPolicyFile(ctx context.Context) {
	if s.cfg.PolicyFile == nil || s.WaitReady(ctx) != nil {
		return
	}
	for {
		edit, err := s.cfg.PolicyFile.AwaitEdit(ctx)
		if err != nil {
			return
		}
		s.reloadPolicyFile(ctx, afterEdit, edit)
	}
}

// reloadPolicyFile is like applyPolicyFile, but logs a refusal instead of returning it.
func (s *Server) reloadPolicyFile(ctx context.Context, occasion string, edit service.Revision) {
	if refusal, ok := errors.AsType[*service.RefusedFileError](s.applyPolicyFile(ctx, occasion, edit)); ok && ctx.Err() == nil {
		s.logRefusal(refusal, occasion)
	}
}

func (s *Server) applyPolicyFile(ctx context.Context, occasion string, edit service.Revision) error {
	if s.cfg.PolicyFile == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, policyFileTimeout)
	defer cancel()
	isChanged, err := s.services.ApplyPolicyFile(ctx, occasion, edit)
	if err == nil {
		s.log.Info("the policy file is in force", "file", s.cfg.PolicyFile.Path, "occasion", occasion, "changed", isChanged)
	}
	return err
}

func (s *Server) logRefusal(refusal *service.RefusedFileError, occasion string) {
	s.log.Error("the policy file is refused, and the node keeps its earlier policies",
		"file", s.cfg.PolicyFile.Path, "occasion", occasion, "err", refusal.Err, "advice", refusal.Advice)
}

// metricsCallers returns the callers that may read the metrics and profiles, or nil if everyone may. The HTTP listener of a cluster is
// meant for a private network, whereas a standalone node must be safe wherever it listens.
func (cfg *Config) metricsCallers() *access.Callers {
	if cfg.Node.IsStandalone {
		return cfg.Callers
	}
	return nil
}

// delayClients makes the listeners for clients accept nothing until release is called. The operating system queues the connections
// meanwhile, so the clients see only a pause. release may be called more than once.
func (l *listeners) delayClients() (release func()) {
	released := make(chan struct{})
	release = sync.OnceFunc(func() { close(released) })
	for _, slot := range l.opened {
		if slot.isFrontEnd {
			*slot.listener = heldListener{*slot.listener, released, release}
		}
	}
	return release
}

// A heldListener is a listener that accepts nothing until released is closed; see delayClients.
type heldListener struct {
	net.Listener
	released <-chan struct{}
	release  func()
}

// Accept implements net.Listener.
func (l heldListener) Accept() (net.Conn, error) {
	<-l.released
	return l.Listener.Accept()
}

// Close implements net.Listener. It releases all listeners, because the node is stopping.
func (l heldListener) Close() error {
	defer l.release()
	return l.Listener.Close()
}
