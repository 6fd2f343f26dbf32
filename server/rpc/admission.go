package rpc

import (
	"cmp"
	"context"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/admission"
)

// priorityOf returns the priority of a method. Methods that a client calls once for each of its own
// requests have normal priority, and so do the methods for keys, which applications and bulk imports
// call. All others keep something alive, give something back, or come from operators and monitoring.
func priorityOf(method string) admission.Priority {
	switch method {
	case throttlekitv1.RateLimiter_Check_FullMethodName, throttlekitv1.RateLimiter_CheckMany_FullMethodName,
		throttlekitv1.RateLimiter_Peek_FullMethodName, throttlekitv1.RateLimiter_Forecast_FullMethodName,
		throttlekitv1.RateLimiter_Debit_FullMethodName, throttlekitv1.RateLimiter_Admit_FullMethodName,
		tkcoordv1.Edge_Decide_FullMethodName, tkcoordv1.Charges_Charge_FullMethodName, envoyv1.ShouldRateLimit:
		return admission.Normal
	}
	if isKeysMethod(method) {
		return admission.Normal
	}
	return admission.High
}

// isGatedOnArrival reports whether admitUnary passes the calls of a unary method through the gate.
// The Node service belongs to Raft and never waits.
func isGatedOnArrival(method string) bool {
	return !strings.HasPrefix(method, "/"+tkcoordv1.Node_ServiceDesc.ServiceName+"/")
}

// newGate returns the gate of the server's node.
func (s *Server) newGate() *admission.Gate {
	observe := s.cfg.Queued
	if observe == nil {
		observe = func(admission.Priority, time.Duration) {}
	}
	return admission.NewGate(admission.Config{
		MaxDelay:    cmp.Or(s.cfg.MaxQueueDelay, admission.DefaultMaxDelay),
		Bytes:       s.pools.requestBytes,
		Progress:    s.node.AppliedIndex,
		CommitDelay: s.node.CommitDelay,
		Backlogged: func(p admission.Priority) bool {
			return s.node.Backlogged(p == admission.High) || s.relays[p].IsBacklogged()
		},
		Observe: observe,
		Log:     s.cfg.Log,
	})
}

// Gate returns the node's admission gate, which the node's other listeners must use too.
func (s *Server) Gate() *admission.Gate { return s.gate }

// gateName returns the name under which c takes turns in the gate. c is nil for a node's own calls.
// Callers without authentication are told apart by their connection's address.
func (c *Caller) gateName() string {
	if c != nil && c.Via == "" {
		return c.Address
	}
	return string(c.Owner())
}

// GateName returns the name under which the caller of a request takes turns in the gate. It needs only
// the request's headers, and does not authorize the request.
func (s *Server) GateName(ctx context.Context) string {
	c, _, _ := s.identify(ctx)
	return c.gateName()
}

// classify implements admission.Classifier for the server's own listener.
func (s *Server) classify(ctx context.Context, method string) (admission.Priority, bool) {
	p, ok := s.grpc.gated[method]
	if ok && p == admission.High {
		// A request that another node has forwarded must not get that node's connection paced.
		_, forwardedByNode, _ := s.identify(ctx)
		ok = !forwardedByNode
	}
	return p, ok
}
