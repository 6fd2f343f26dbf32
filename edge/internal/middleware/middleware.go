// Package middleware has the rules that the packages edgehttp and edgegrpc share.
package middleware

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/clientip"
)

// A PlanLimiter is a limiter that supports the option Plan.
type PlanLimiter interface {
	WithPlan(plan string) edge.PlanLimiter
}

// An UndoableLimiter is a limiter that supports the option RefundIf.
type UndoableLimiter interface {
	CheckUndoable(ctx context.Context, key string, n int64) (*edge.UndoableCheck, error)
}

var (
	// ErrRefundIf is the error of the constructors that do not support the option RefundIf.
	ErrRefundIf = errors.New("RefundIf: only New supports it; under Reserve, report a cost of 0 instead")
	// ErrEmptyKey rejects a request with an empty key, which usually means that the request lacks its credentials. All such
	// requests would share one count.
	ErrEmptyKey = fmt.Errorf("the key is empty, so authenticate the request before it is limited: %w", edge.ErrInvalid)
)

// NewDefaultKey returns a function like [clientip.Rule.Key] under the default rule, which trusts no proxy. The function logs one
// warning if it ignores X-Forwarded-For. It cannot fail instead, because any client can send that header. option names the
// value for the option Key that trusts proxies.
func NewDefaultKey(option string) func(peer string, forwarded []string) string {
	var warning sync.Once
	return func(peer string, forwarded []string) string {
		if len(forwarded) > 0 && !namesPeer(forwarded, peer) {
			warning.Do(func() {
				slog.Warn("tkcoord: a rate limit has ignored X-Forwarded-For. If this service is behind a proxy, " +
					"all users share one limit until you set the option Key, for example with " + option)
			})
		}
		return clientip.Default().Key(peer, nil)
	}
}

// namesPeer reports whether X-Forwarded-For contains the peer's address, as it does after earlier middleware has replaced
// the proxy's address by the client's.
func namesPeer(forwarded []string, peer string) bool {
	if host, _, err := net.SplitHostPort(peer); err == nil {
		peer = host
	}
	return slices.ContainsFunc(forwarded, func(line string) bool { return strings.Contains(line, peer) })
}

// CheckLimiter returns an error if limiter lacks a method that the option Plan or RefundIf needs.
func CheckLimiter(limiter any, usesPlans, usesRefunds bool) error {
	if _, hasPlans := limiter.(PlanLimiter); usesPlans && !hasPlans {
		return fmt.Errorf("Plan: a %T has no method WithPlan", limiter)
	}
	if _, canUndo := limiter.(UndoableLimiter); usesRefunds && !canUndo {
		return fmt.Errorf("RefundIf: a %T has no method CheckUndoable", limiter)
	}
	return nil
}

// RequestLacksKey reports whether one of the axes would count req under an empty key. usesConcurrencyKey is true if the
// concurrency limiter has a limit for each key.
func RequestLacksKey(axes edge.Axes, req edge.Request, usesConcurrencyKey bool) bool {
	if usesConcurrencyKey && req.ConcurrencyKey == "" {
		return true
	}
	usesKey := axes.Rate != nil || axes.Cost != nil
	return usesKey && req.Key == ""
}

// PartLacksKey reports whether any part of a reservation has an empty key.
func PartLacksKey(parts []edge.Part) bool {
	return slices.ContainsFunc(parts, func(p edge.Part) bool { return p.Key == "" })
}
