package route

import (
	"fmt"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/transport"
)

// These are the operations that read and change single keys.
var (
	Forecast = define(3, throttlekitv1.RateLimiter_Forecast_FullMethodName,
		&Operation[*throttlekitv1.ForecastRequest, *throttlekitv1.ForecastResponse]{needs: new(policy.Forecast), read: readForecast})
	GetKey = define(16, tkcoordv1.Keys_GetKey_FullMethodName,
		&Operation[*tkcoordv1.GetKeyRequest, *tkcoordv1.GetKeyResponse]{read: readKey})

	SetKeys = define(17, tkcoordv1.Keys_SetKeys_FullMethodName, &Operation[*tkcoordv1.SetKeysRequest, *tkcoordv1.SetKeysResponse]{
		toCommand: setKeysCommand, toResponse: setKeysResponse, awaitHomes: awaitHomesOfRecords,
		countKeys: func(req *tkcoordv1.SetKeysRequest) int { return len(req.Changes) },
	})
	TopUpKey = define(18, tkcoordv1.Keys_TopUpKey_FullMethodName, &Operation[*tkcoordv1.TopUpKeyRequest, *tkcoordv1.TopUpKeyResponse]{
		toCommand: topUpCommand, toResponse: topUpResponse, awaitHomes: awaitHomeOfTopUp,
	})
	// A reset, a refund and a revocation need no awaitHomes, because they wait for their key before they take effect.
	ResetKey = define(19, tkcoordv1.Keys_ResetKey_FullMethodName, &Operation[*tkcoordv1.ResetKeyRequest, *tkcoordv1.ResetKeyResponse]{
		toCommand: resetCommand, toResponse: resetResponse,
	})
	RefundKey = define(20, tkcoordv1.Keys_RefundKey_FullMethodName, &Operation[*tkcoordv1.RefundKeyRequest, *tkcoordv1.RefundKeyResponse]{
		toCommand: refundCommand, toResponse: refundResponse,
	})
	RevokeTopUp = define(23, tkcoordv1.Keys_RevokeTopUp_FullMethodName,
		&Operation[*tkcoordv1.RevokeTopUpRequest, *tkcoordv1.RevokeTopUpResponse]{
			toCommand: revokeTopUpCommand, toResponse: revokeTopUpResponse,
		})
)

// A KeyRequest is a request about one key.
type KeyRequest interface {
	GetPolicy() string
	GetKey() string
	GetShortened() bool
	GetPlan() string
}

// resolveKey returns the stored form of a request's key, and the plan or the pattern that gives the key its limit. If the
// request has only a shortened key, the patterns that need the whole key are ignored.
func resolveKey(m *fsm.Machine, req KeyRequest) (key string, requested policy.Requested) {
	key, requested = escrow.StoredKey(req.GetKey(), req.GetShortened()), policy.Requested{Plan: req.GetPlan()}
	if !req.GetShortened() {
		_ = m.MatchPattern(req.GetPolicy(), key, req.GetKey(), &requested) // It fails only without the whole key.
	}
	return key, requested
}

func readForecast(r *Router, c *Call, req *throttlekitv1.ForecastRequest) (*throttlekitv1.ForecastResponse, error) {
	cost := wire.Cost(req.GetCost())
	if cost > strategy.MaxCost {
		return nil, &fsm.FieldError{Field: "cost", Value: fmt.Sprint(cost), Want: fmt.Sprintf("1 to %d", int64(strategy.MaxCost))}
	}
	var f strategy.Forecast
	err := r.readReplica(c, func(m *fsm.Machine) (err error) {
		key, requested := resolveKey(m, &tkcoordv1.GetKeyRequest{Policy: req.GetPolicy(), Key: req.GetKey(), Plan: req.GetPlan()})
		f, err = m.Forecast(req.GetPolicy(), key, cost, requested, c.clock)
		return err
	})
	return &throttlekitv1.ForecastResponse{Forecast: wire.ForecastToProto(f)}, err
}

func describeKey(m *fsm.Machine, req KeyRequest, now clock.Millis) (*tkcoordv1.KeyStatus, error) {
	key, requested := resolveKey(m, req)
	s, err := m.Keys().Describe(req.GetPolicy(), key, requested, now)
	if err != nil {
		return nil, err
	}
	return wire.KeyStatusToProto(req.GetPolicy(), &s, max(now, m.Now())), nil
}

func readKey(r *Router, c *Call, req *tkcoordv1.GetKeyRequest) (*tkcoordv1.GetKeyResponse, error) {
	res := new(tkcoordv1.GetKeyResponse)
	err := r.readReplica(c, func(m *fsm.Machine) (err error) {
		res.Status, err = describeKey(m, req, c.clock)
		return err
	})
	if err != nil {
		return nil, err
	}
	res.Status.Waiting += r.queues.CountWaiting(req.Policy, escrow.StoredKey(req.Key, req.Shortened))
	wire.NameOwnRegion(res.Status, r.node.Cluster())
	r.explainOutage(res.Status)
	return res, nil
}

// explainOutage corrects the status of a key if this leader can read its state, but decides no requests.
func (r *Router) explainOutage(s *tkcoordv1.KeyStatus) {
	if outage := r.RecentHealth().Find(health.DisksFull); outage != nil && s != nil {
		wire.ExplainUndecidedKey(s, health.Describe(outage))
	}
}

// statusAfterChange describes a key that has just been changed. It returns nil if the policy has been
// deleted since, because the change has succeeded nevertheless.
func (r *Router) statusAfterChange(req KeyRequest) (status *tkcoordv1.KeyStatus) {
	now := r.node.ClusterTime()
	r.node.Replica().Query(func(m *fsm.Machine) { status, _ = describeKey(m, req, now) })
	return status
}

// wrapKeyCommand returns the command for the log that executes cmd for the key call c.
func (c *Call) wrapKeyCommand(cmd fsm.Command) fsm.Command {
	cmd = c.makeIdempotent(cmd, false)
	if c.KeyChange.Audit != nil {
		// NB: The note differs between retries, so it must stay outside the Idempotent.
		cmd = &fsm.Audited{Command: cmd, Note: *c.KeyChange.Audit}
	}
	return fsm.OnBehalfOf(c.owner, cmd)
}

func setKeysCommand(r *Router, c *Call, req *tkcoordv1.SetKeysRequest) (fsm.Command, error) {
	cmd, err := wire.SetKeysCommand(req)
	if err != nil {
		return nil, err
	}
	if !req.ValidateOnly {
		return cmd, nil
	}
	r.node.Replica().Query(func(m *fsm.Machine) { err = m.Keys().CheckChanges(cmd) })
	return nil, err
}

func setKeysResponse(r *Router, req *tkcoordv1.SetKeysRequest, a *transport.Applied) (*tkcoordv1.SetKeysResponse, error) {
	if req.ValidateOnly || a.Wait != nil {
		return &tkcoordv1.SetKeysResponse{}, nil
	}
	res := wire.SetKeysResponse(req, a.KeysChanged)
	if a.First == nil && res.Changed > 0 {
		r.countKeyChange("set", a.Audit != 0)
	}
	if len(req.Changes) == 1 {
		res.Status = r.statusAfterChange(ChangedKeys(req)[0])
	}
	res.Warnings = r.warnOfSharedRecords(req)
	return res, nil
}

// MaxWarnings bounds the warnings of one kind in a response.
const MaxWarnings = 10

// warnOfSharedRecords returns a warning for each change of an applied request that a shared record has left without its effect.
func (r *Router) warnOfSharedRecords(req *tkcoordv1.SetKeysRequest) (warnings []string) {
	cmd, err := wire.SetKeysCommand(req)
	if err != nil { // The request has been converted before.
		return nil
	}
	r.node.Replica().Query(func(m *fsm.Machine) {
		for i := 0; i < len(cmd.Changes) && len(warnings) < MaxWarnings; i++ {
			if text := m.Keys().ExplainUnchanged(cmd.PolicyOf(i), &cmd.Changes[i]); text != "" {
				warnings = append(warnings, text)
			}
		}
	})
	return warnings
}

// ChangedKeys returns the key of each change in req.
func ChangedKeys(req *tkcoordv1.SetKeysRequest) []KeyRequest {
	keys := make([]KeyRequest, len(req.Changes))
	for i, c := range req.Changes {
		keys[i] = &tkcoordv1.GetKeyRequest{Policy: req.PolicyOf(c), Key: c.GetKey(), Shortened: c.GetShortened()}
	}
	return keys
}

// adjustCommand completes cmd with the policy and the key of req, and with the options of its call c.
func (r *Router) adjustCommand(c *Call, req KeyRequest, cmd fsm.AdjustKey) (fsm.Command, error) {
	cmd.Policy = req.GetPolicy()
	r.node.Replica().Query(func(m *fsm.Machine) { cmd.Key, cmd.Requested = resolveKey(m, req) })
	how := &c.KeyChange
	cmd.NoWait, cmd.Requested.Limit, cmd.ByApplication = how.noWait, how.envoyRefund.GetRequested(), how.ByApplication
	cmd.ByEnvoy = how.envoyRefund != nil
	return &cmd, r.confineCounts(c, &cmd)
}

// finishAdjustment counts an applied AdjustKey, and returns the fields of its response. They are zero if
// the command must wait for a recall.
func (r *Router) finishAdjustment(action string, req KeyRequest, a *transport.Applied) (fsm.Adjusted, *tkcoordv1.KeyStatus) {
	if a.Wait != nil {
		return fsm.Adjusted{}, nil
	}
	if a.First == nil && !a.Adjusted.Repeated {
		r.countKeyChange(action, a.Audit != 0)
	}
	return *a.Adjusted, r.statusAfterChange(req)
}

func topUpCommand(r *Router, c *Call, req *tkcoordv1.TopUpKeyRequest) (fsm.Command, error) {
	return r.adjustCommand(c, req, fsm.AdjustKey{Kind: fsm.TopUp, Amount: req.Amount, Window: req.Window, Reference: req.Reference})
}

func topUpResponse(r *Router, req *tkcoordv1.TopUpKeyRequest, a *transport.Applied) (*tkcoordv1.TopUpKeyResponse, error) {
	x, status := r.finishAdjustment("topup", req, a)
	return &tkcoordv1.TopUpKeyResponse{Amount: int64(x.Amount), Status: status, Repeated: x.Repeated, Revoked: x.Revoked}, nil
}

func revokeTopUpCommand(r *Router, c *Call, req *tkcoordv1.RevokeTopUpRequest) (fsm.Command, error) {
	return r.adjustCommand(c, req, fsm.AdjustKey{Kind: fsm.RevokeTopUp, Reference: req.Reference})
}

func revokeTopUpResponse(r *Router, req *tkcoordv1.RevokeTopUpRequest, a *transport.Applied) (*tkcoordv1.RevokeTopUpResponse, error) {
	x, status := r.finishAdjustment("revoke", req, a)
	return &tkcoordv1.RevokeTopUpResponse{Amount: int64(x.Amount), Status: status, Repeated: x.Repeated, WindowEnded: x.WindowEnded}, nil
}

func resetCommand(r *Router, c *Call, req *tkcoordv1.ResetKeyRequest) (fsm.Command, error) {
	return r.adjustCommand(c, req, fsm.AdjustKey{Kind: fsm.Reset})
}

func resetResponse(r *Router, req *tkcoordv1.ResetKeyRequest, a *transport.Applied) (*tkcoordv1.ResetKeyResponse, error) {
	x, status := r.finishAdjustment("reset", req, a)
	return &tkcoordv1.ResetKeyResponse{Amount: int64(x.Amount), Status: status}, nil
}

func refundCommand(r *Router, c *Call, req *tkcoordv1.RefundKeyRequest) (fsm.Command, error) {
	// A time in seconds would name a window of 1970, and the refund would be lost without an error.
	if fsm.IsInSeconds(clock.Millis(req.ChargedAtMs), r.node.ClusterTime()) {
		return nil, &fsm.FieldError{Field: "charged_at_ms", Value: fmt.Sprint(req.ChargedAtMs), Want: "a Unix time in milliseconds"}
	}
	cmd := fsm.AdjustKey{Kind: fsm.Refund, Amount: req.Amount, Reference: req.Reference, ChargedAt: clock.Millis(req.ChargedAtMs)}
	return r.adjustCommand(c, req, cmd)
}

func refundResponse(r *Router, req *tkcoordv1.RefundKeyRequest, a *transport.Applied) (*tkcoordv1.RefundKeyResponse, error) {
	x, status := r.finishAdjustment("refund", req, a)
	return &tkcoordv1.RefundKeyResponse{
		Amount: int64(x.Amount), Status: status, Repeated: x.Repeated, WindowEnded: x.WindowEnded,
		ToBalance: int64(x.ToBalance), CorrectedPeriodEndMs: int64(x.CorrectedPeriodEnd),
	}, nil
}
