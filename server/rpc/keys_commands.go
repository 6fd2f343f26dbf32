package rpc

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/transport"
)

// This file has the leader's side of the Keys service, and the audit notes for changes to records.

// A keyRequest is a request about one key.
type keyRequest interface {
	GetPolicy() string
	GetKey() string
	GetShortened() bool
	GetPlan() string
}

// resolveKey returns the stored form of a request's key, and the plan or the pattern that gives the key its limit. If the
// request has only a shortened key, the patterns that need the whole key are ignored.
func resolveKey(m *fsm.Machine, req keyRequest) (key string, requested policy.Requested) {
	key, requested = escrow.StoredKey(req.GetKey(), req.GetShortened()), policy.Requested{Plan: req.GetPlan()}
	if !req.GetShortened() {
		_ = m.MatchPattern(req.GetPolicy(), key, req.GetKey(), &requested) // It fails only without the whole key.
	}
	return key, requested
}

func describeKey(m *fsm.Machine, req keyRequest, now clock.Millis) (*tkcoordv1.KeyStatus, error) {
	key, requested := resolveKey(m, req)
	s, err := m.Keys().Describe(req.GetPolicy(), key, requested, now)
	if err != nil {
		return nil, err
	}
	return wire.KeyStatusToProto(req.GetPolicy(), &s, max(now, m.Now())), nil
}

func readKey(m *fsm.Machine, req *tkcoordv1.GetKeyRequest, now clock.Millis) (*tkcoordv1.GetKeyResponse, error) {
	status, err := describeKey(m, req, now)
	return &tkcoordv1.GetKeyResponse{Status: status}, err
}

// statusAfterChange describes a key that has just been changed. It returns nil if the policy has been
// deleted since, because the change has succeeded nevertheless.
func (d *dispatcher) statusAfterChange(req keyRequest) (status *tkcoordv1.KeyStatus) {
	now := d.node.ClusterTime()
	d.node.Replica().Query(func(m *fsm.Machine) { status, _ = describeKey(m, req, now) })
	return status
}

// wrapKeyCommand returns the command for the log that executes cmd for the key call c.
func (c *call) wrapKeyCommand(cmd fsm.Command) fsm.Command {
	if adjust, ok := cmd.(*fsm.AdjustKey); ok {
		adjust.NoWait, adjust.Requested.Limit, adjust.ByApplication = c.noWait, c.envoyRefund.GetRequested(), c.byApplication
		adjust.AllWindows = c.envoyRefund != nil // An Envoy cannot name the window of its charge.
	}
	if set, ok := cmd.(*fsm.SetKeys); ok {
		set.NoWait = c.noWait
	}
	cmd = c.makeIdempotent(cmd)
	if c.audit != nil {
		// NB: The note differs between retries, so it must stay outside the Idempotent.
		cmd = &fsm.Audited{Command: cmd, Note: *c.audit}
	}
	return fsm.OnBehalfOf(c.owner, cmd)
}

func setKeysCommand(d *dispatcher, req *tkcoordv1.SetKeysRequest) (fsm.Command, error) {
	cmd, err := wire.SetKeysCommand(req)
	if err != nil {
		return nil, err
	}
	if !req.ValidateOnly {
		return cmd, nil
	}
	d.node.Replica().Query(func(m *fsm.Machine) { err = m.Keys().CheckChanges(cmd) })
	return nil, err
}

func setKeysResponse(d *dispatcher, req *tkcoordv1.SetKeysRequest, a *transport.Applied) (*tkcoordv1.SetKeysResponse, error) {
	if req.ValidateOnly || a.Wait != nil {
		return &tkcoordv1.SetKeysResponse{}, nil
	}
	res := wire.SetKeysResponse(req, a.KeysChanged)
	if a.First == nil && res.Changed > 0 {
		d.countKeyChange("set", a.Audit != 0)
	}
	if len(req.Changes) == 1 {
		res.Status = d.statusAfterChange(changedKeys(req)[0])
	}
	return res, nil
}

// changedKeys returns the key of each change in req.
func changedKeys(req *tkcoordv1.SetKeysRequest) []keyRequest {
	keys := make([]keyRequest, len(req.Changes))
	for i, c := range req.Changes {
		keys[i] = &tkcoordv1.GetKeyRequest{Policy: req.PolicyOf(c), Key: c.GetKey(), Shortened: c.GetShortened()}
	}
	return keys
}

// adjustCommand completes cmd with the policy and the key of req.
func (d *dispatcher) adjustCommand(req keyRequest, cmd fsm.AdjustKey) (fsm.Command, error) {
	cmd.Policy = req.GetPolicy()
	d.node.Replica().Query(func(m *fsm.Machine) { cmd.Key, cmd.Requested = resolveKey(m, req) })
	return &cmd, nil
}

// finishAdjustment counts an applied AdjustKey, and returns the fields of its response. They are zero if
// the command must wait for a recall.
func (d *dispatcher) finishAdjustment(action string, req keyRequest, a *transport.Applied) (fsm.Adjusted, *tkcoordv1.KeyStatus) {
	if a.Wait != nil {
		return fsm.Adjusted{}, nil
	}
	if a.First == nil && !a.Adjusted.Repeated {
		d.countKeyChange(action, a.Audit != 0)
	}
	return *a.Adjusted, d.statusAfterChange(req)
}

func topUpCommand(d *dispatcher, req *tkcoordv1.TopUpKeyRequest) (fsm.Command, error) {
	return d.adjustCommand(req, fsm.AdjustKey{Kind: fsm.TopUp, Amount: req.Amount, Window: req.Window, Reference: req.Reference})
}

func topUpResponse(d *dispatcher, req *tkcoordv1.TopUpKeyRequest, a *transport.Applied) (*tkcoordv1.TopUpKeyResponse, error) {
	x, status := d.finishAdjustment("topup", req, a)
	return &tkcoordv1.TopUpKeyResponse{Amount: int64(x.Amount), Status: status, Repeated: x.Repeated, Revoked: x.Revoked}, nil
}

func revokeTopUpCommand(d *dispatcher, req *tkcoordv1.RevokeTopUpRequest) (fsm.Command, error) {
	return d.adjustCommand(req, fsm.AdjustKey{Kind: fsm.RevokeTopUp, Reference: req.Reference})
}

func revokeTopUpResponse(d *dispatcher, req *tkcoordv1.RevokeTopUpRequest, a *transport.Applied) (*tkcoordv1.RevokeTopUpResponse, error) {
	x, status := d.finishAdjustment("revoke", req, a)
	return &tkcoordv1.RevokeTopUpResponse{Amount: int64(x.Amount), Status: status, Repeated: x.Repeated, WindowEnded: x.WindowEnded}, nil
}

func resetCommand(d *dispatcher, req *tkcoordv1.ResetKeyRequest) (fsm.Command, error) {
	return d.adjustCommand(req, fsm.AdjustKey{Kind: fsm.Reset})
}

func resetResponse(d *dispatcher, req *tkcoordv1.ResetKeyRequest, a *transport.Applied) (*tkcoordv1.ResetKeyResponse, error) {
	x, status := d.finishAdjustment("reset", req, a)
	return &tkcoordv1.ResetKeyResponse{Amount: int64(x.Amount), Status: status}, nil
}

func refundCommand(d *dispatcher, req *tkcoordv1.RefundKeyRequest) (fsm.Command, error) {
	// A time in seconds, as in a rate limit header, would name a window of 1970, and the refund would be lost without an error.
	if fsm.IsInSeconds(clock.Millis(req.ResetAtMs), d.node.ClusterTime()) {
		return nil, &fsm.FieldError{Field: "reset_at_ms", Value: fmt.Sprint(req.ResetAtMs), Want: "a Unix time in milliseconds"}
	}
	cmd := fsm.AdjustKey{Kind: fsm.Refund, Amount: req.Amount, Reference: req.Reference, ResetAt: clock.Millis(req.ResetAtMs)}
	return d.adjustCommand(req, cmd)
}

func refundResponse(d *dispatcher, req *tkcoordv1.RefundKeyRequest, a *transport.Applied) (*tkcoordv1.RefundKeyResponse, error) {
	x, status := d.finishAdjustment("refund", req, a)
	return &tkcoordv1.RefundKeyResponse{Amount: int64(x.Amount), Status: status, Repeated: x.Repeated, WindowEnded: x.WindowEnded}, nil
}

// describeSetKeys returns the Change for a command. For a batch it only counts the changes, which the
// state machine copies into the audit record.
func describeSetKeys(cmd *fsm.SetKeys, policies []string) Change {
	change := Change{Action: changeKeySet, Target: strings.Join(policies, ",")}
	for i := range cmd.Changes {
		action := actionOf(&cmd.Changes[i])
		if i > 0 && action != change.Action {
			change.Action = changeKeySet
			break
		}
		change.Action = action
	}
	if len(cmd.Changes) == 1 {
		change.Target = keyTarget(policies[0], cmd.Changes[0].Key)
		if change.Action == changeKeySet || change.Action == changeKeyBlock || cmd.Changes[0].EventTime != 0 {
			change.After = describeKeyChange(&cmd.Changes[0])
		}
		return change
	}
	change.After = fmt.Sprintf("%d changes", len(cmd.Changes))
	return change
}

// actionOf returns the Change.Action of the CLI command that makes such a change.
func actionOf(c *fsm.KeyChange) string {
	switch {
	case c.Fields == fsm.FieldBlock:
		return changeKeyBlock
	case c.Fields == fsm.FieldUnblock:
		return changeKeyUnblock
	case c.IsUnset():
		return changeKeyUnset
	}
	return changeKeySet
}

// describeKeyChange lists the values that a change sets, and the fields that it clears.
func describeKeyChange(c *fsm.KeyChange) string {
	event := formatUnlessZero(" event_time=%s", describeEnd(c.EventTime, 0))
	if c.IsUnset() {
		return "unset" + event
	}
	r := &c.Record
	var parts []string
	add := func(field fsm.KeyFields, cleared string, values ...string) {
		values = slices.DeleteFunc(values, func(v string) bool { return v == "" })
		if text := cmp.Or(strings.Join(values, " "), cleared); c.Fields&field != 0 && text != "" {
			parts = append(parts, text)
		}
	}
	add(fsm.FieldPlan, "plan=none", formatUnlessZero("plan=%s", r.Plan))
	add(fsm.FieldPlan|fsm.FieldPlanExpiry, "", formatUnlessZero("plan_expires=%s", describeEnd(r.PlanExpiresAt, 0)))
	if r.PlanExpiresAt == 0 && c.ExpiresIn == 0 {
		add(fsm.FieldPlanExpiry, "plan_expires=never")
	}
	if c.OnlyIfUnlimited {
		add(fsm.FieldLimit, "unlimited=false")
	} else {
		add(fsm.FieldLimit, "limit=none", describeException("", r.Size, r.ExpiresAt)...)
	}
	add(fsm.FieldOtherWindows, "windows=none")
	for _, w := range r.Windows {
		add(fsm.FieldWindows, w.Window+".limit=none", describeException(w.Window+".", w.Size, w.ExpiresAt)...)
	}
	add(fsm.PlanAndExceptions|fsm.FieldPlanExpiry, "", formatUnlessZero("expires=%s", describeEnd(0, c.ExpiresIn)))
	add(fsm.FieldRestart, "", "restart", formatUnlessZero("reference=%q", c.Reference))
	add(fsm.FieldUnblock, "unblock")
	add(fsm.FieldBlock, "", formatUnlessZero("blocked=%s", describeEnd(r.BlockedUntil, c.BlockFor)),
		formatUnlessZero("block_note=%q", r.BlockNote))
	add(fsm.FieldBillingDay, "billing_day=none", formatUnlessZero("billing_day=%d", r.BillingDay))
	add(fsm.FieldNote, "note=none", formatUnlessZero("note=%q", r.Note))
	return cmp.Or(strings.Join(parts, " "), "ignored") + event
}

// describeException lists the values of an exception, each with the given prefix.
func describeException(prefix string, s policy.Size, expiresAt clock.Millis) (values []string) {
	for _, v := range [...]string{
		formatUnlessZero("unlimited=%t", s.Unlimited), formatUnlessZero("limit=%d", s.Limit), formatUnlessZero("burst=%d", s.Burst),
		formatUnlessZero("weight=%g", float64(s.Weight)/float64(fair.One)), formatUnlessZero("expires=%s", describeEnd(expiresAt, 0)),
	} {
		if v != "" {
			values = append(values, prefix+v)
		}
	}
	return values
}

// formatUnlessZero formats v, but returns "" if v is zero.
func formatUnlessZero[T comparable](format string, v T) string {
	var zero T
	if v == zero {
		return ""
	}
	return fmt.Sprintf(format, v)
}

// describeEnd formats the end of a block or a limit, which is after the given duration if that is not 0,
// and otherwise at the given time. It returns "" if both are 0.
func describeEnd(at, after clock.Millis) string {
	switch {
	case after != 0:
		return (time.Duration(min(after, math.MaxInt64/clock.Millis(time.Millisecond))) * time.Millisecond).String()
	case at == fsm.Forever:
		return "forever"
	case at != 0:
		return time.UnixMilli(int64(at)).UTC().Format(time.RFC3339)
	}
	return ""
}
