package rpc

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/access"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/admission"
)

// Keys serves tkcoord.v1.Keys. All of its calls but the lists pass through the dispatcher, like checks.
type Keys struct {
	tkcoordv1.UnimplementedKeysServer
	dispatcher *dispatcher
	admin      *Admin
	denials    denialReader
	gate       *admission.Gate
}

// These are the values of Change.Action for the changes to keys.
const (
	changeKeySet     = "key set"
	changeKeyUnset   = "key unset"
	changeKeyBlock   = "key block"
	changeKeyUnblock = "key unblock"
	changeKeyTopUp   = "key topup"
	changeKeyRevoke  = "key revoke"
	changeKeyReset   = "key reset"
	changeKeyRefund  = "key refund"
)

// GetKey describes a key, from the leader's state after a read barrier.
func (k *Keys) GetKey(ctx context.Context, req *tkcoordv1.GetKeyRequest) (*tkcoordv1.GetKeyResponse, error) {
	return dispatchPublic[*tkcoordv1.GetKeyResponse](ctx, k.dispatcher, req)
}

// explainOutage corrects the status of a key if this leader can read its state, but decides no requests.
func (d *dispatcher) explainOutage(s *tkcoordv1.KeyStatus) {
	if outage := d.recentHealth().Find(health.DisksFull); outage != nil && s != nil {
		wire.ExplainUndecidedKey(s, health.Describe(outage))
	}
}

// SetKeys changes the records of keys atomically.
func (k *Keys) SetKeys(ctx context.Context, req *tkcoordv1.SetKeysRequest) (*tkcoordv1.SetKeysResponse, error) {
	if !req.ValidateOnly {
		return changeKeys[*tkcoordv1.SetKeysResponse](ctx, k, req)
	}
	res, err := dispatchPublic[*tkcoordv1.SetKeysResponse](ctx, k.dispatcher, req)
	if err == nil {
		addWarnings(req, res)
	}
	return res, err
}

// TopUpKey adds units to the current window of a key.
func (k *Keys) TopUpKey(ctx context.Context, req *tkcoordv1.TopUpKeyRequest) (*tkcoordv1.TopUpKeyResponse, error) {
	return changeKeys[*tkcoordv1.TopUpKeyResponse](ctx, k, req)
}

// RevokeTopUp takes back a top-up by its reference.
func (k *Keys) RevokeTopUp(ctx context.Context, req *tkcoordv1.RevokeTopUpRequest) (*tkcoordv1.RevokeTopUpResponse, error) {
	return changeKeys[*tkcoordv1.RevokeTopUpResponse](ctx, k, req)
}

// ResetKey gives a key its whole limit again.
func (k *Keys) ResetKey(ctx context.Context, req *tkcoordv1.ResetKeyRequest) (*tkcoordv1.ResetKeyResponse, error) {
	return changeKeys[*tkcoordv1.ResetKeyResponse](ctx, k, req)
}

// RefundKey gives used units back to a key.
func (k *Keys) RefundKey(ctx context.Context, req *tkcoordv1.RefundKeyRequest) (*tkcoordv1.RefundKeyResponse, error) {
	return changeKeys[*tkcoordv1.RefundKeyResponse](ctx, k, req)
}

// Refund gives the cost of part back to its key, but no more than the key has used, and writes no audit
// record. It waits for a leader until ctx ends, and refunds at most once. policies is access.Identity.Policies
// of the Envoy that asks. Refund is safe for concurrent use.
func (s *Server) Refund(ctx context.Context, part fsm.Part, policies []string) error {
	d, ctx := s.limiter.dispatcher, withCaller(ctx, nil)
	c, err := newCall(context.Background(), &tkcoordv1.RefundKeyRequest{
		Policy: part.Policy, Key: cmp.Or(part.WholeKey, part.Key), Shortened: part.WholeKey == "", Amount: part.Cost,
		Plan: part.Requested.Plan, IdempotencyKey: rand.Text(),
	})
	if err != nil {
		return err
	}
	c.envoyRefund = &tkcoordv1.PartLimits{Requested: part.Requested.Limit}
	d.confine(c, &Caller{Identity: access.Identity{Policies: policies}})
	if err := d.dispatch(ctx, c); err != nil {
		return err
	}
	d.awaitKeyChange(ctx, c)
	return nil
}

// classifyChange says how c, a change to keys, is treated for the given caller. byApplication is true for a reset or a refund
// that needs the policy's applicationRefunds. Such a change is not audited, because an application may make one for each login.
// All front ends share this rule, and no field of a request affects it. For the calls of regions, see
// Region.authorizeForwarded.
func (c *call) classifyChange(by Caller) (byApplication, isAudited bool) {
	switch {
	case !c.isOpenToApplications():
		return false, true
	case by.Via == "":
		// A caller without an identity may be an operator, who must not be refused, or an application, which would flood the log.
		return false, false
	}
	byApplication = by.Role.IsApplication()
	return byApplication, !byApplication
}

// changeKeys dispatches a request that changes keys. If the call is audited, the log entry that makes the
// change also writes the audit record.
func changeKeys[Response proto.Message](ctx context.Context, k *Keys, req proto.Message) (Response, error) {
	d, begin := k.dispatcher, time.Now()
	change, err := describeKeyCall(req)
	if err != nil {
		return *new(Response), toStatus(err, "", d.log)
	}
	c, err := newCall(ctx, req)
	if err == nil {
		var isAudited bool
		c.byApplication, isAudited = c.classifyChange(CallerOf(ctx))
		if isAudited {
			c.audit = new(k.admin.audit.newNote(ctx, change))
		}
		d.confine(c, callerIn(ctx))
		err = d.dispatch(ctx, c)
	}
	if err != nil {
		return *new(Response), d.callerStatus(ctx, begin, err)
	}
	d.awaitHomes(ctx, c)
	d.awaitKeyChange(ctx, c)
	addWarnings(req, c.res)
	return c.res.(Response), nil
}

// maxWarnings bounds the warnings of one response.
const maxWarnings = 10

// addWarnings sets the warnings in res, which is the response to req, a change to keys.
func addWarnings(req, res proto.Message) {
	var keys []keyRequest
	switch req := req.(type) {
	case *tkcoordv1.SetKeysRequest:
		keys = changedKeys(req)
	case keyRequest:
		keys = []keyRequest{req}
	}
	var warnings []string
	for _, key := range keys {
		if text := wire.WarnOfAddressKey(key.GetKey()); text != "" && len(warnings) < maxWarnings && !slices.Contains(warnings, text) {
			warnings = append(warnings, text)
		}
	}
	switch res := res.(type) {
	case *tkcoordv1.SetKeysResponse:
		res.Warnings = warnings
	case *tkcoordv1.TopUpKeyResponse:
		res.Warnings = warnings
	case *tkcoordv1.RevokeTopUpResponse:
		res.Warnings = warnings
	case *tkcoordv1.ResetKeyResponse:
		res.Warnings = warnings
	case *tkcoordv1.RefundKeyResponse:
		res.Warnings = warnings
	}
}

// keyTarget returns the Change.Target of a change to one key.
func keyTarget(policy, key string) string { return policy + " " + key }

// targetOf returns the keyTarget of a request, with the stored form of its key.
func targetOf(req keyRequest) string {
	return keyTarget(req.GetPolicy(), escrow.StoredKey(req.GetKey(), req.GetShortened()))
}

// adjustDespiteRecall completes a reset, a refund, a revocation or a restart that has waited in vain for a recall.
// The key then gets back only the usage that the holders have reported.
func (d *dispatcher) adjustDespiteRecall(ctx context.Context, c *call) error {
	c.noWait = true
	return d.dispatchUntilDecided(ctx, c)
}

// isKeyCall reports whether c belongs to the Keys service.
func (c *call) isKeyCall() bool { return isKeysMethod(c.fullMethod) }

func isKeysMethod(fullMethod string) bool { return strings.HasPrefix(fullMethod, "/tkcoord.v1.Keys/") }

// isOpenToApplications reports whether the role client may make the key call c.
func (c *call) isOpenToApplications() bool {
	return slices.Contains(permissions[c.fullMethod], access.Client)
}

// dispatchKeyCallInRegion implements dispatchInRegion for the calls of the Keys service.
func (d *dispatcher) dispatchKeyCallInRegion(ctx context.Context, c *call) error {
	inherited, own := d.policiesByOwner(c)
	if inherited != "" && own != "" {
		return wire.WithMessage(fsm.ErrRegion, fmt.Sprintf("the policy %s belongs to this region and %s to the root, "+
			"so one call cannot change both: send a call to each cluster", quoted(own), quoted(inherited)))
	}
	if inherited == "" || d.readsKeyAtHome(c) {
		// The catalog may be behind the leader, which then finds that the policy is the root's.
		if err := d.dispatchInCluster(ctx, c); !errors.Is(err, fsm.ErrForward) {
			return err
		}
	}
	err := d.forwardToParent(ctx, c)
	if errors.Is(err, fsm.ErrRegion) && !c.isOpenToApplications() {
		const advice = "; tkcoord region add --allow-key-changes lets a region forward such requests"
		return d.sendToRootError(cmp.Or(inherited, c.policy()), advice)
	}
	return err
}

// sendToRootError returns the error of a region for a key call that its parent does not accept from it. advice ends the message.
func (d *dispatcher) sendToRootError(policy, advice string) error {
	var parent tkcoordv1.ParentStatus
	if d.parent != nil {
		d.parent.Describe(&parent)
	}
	text := fmt.Sprintf("the keys of the policy %s are kept by the root cluster, so send this request there", quoted(policy))
	if len(parent.Addresses) > 0 {
		text += "; the parent of this region is at " + strings.Join(parent.Addresses, ",")
	}
	return wire.WithMessage(fsm.ErrRegion, text+advice)
}

// describeKeyCall returns the Change for the request of a call that changes keys. It fails if the request is invalid.
func describeKeyCall(req proto.Message) (Change, error) {
	switch req := req.(type) {
	case *tkcoordv1.SetKeysRequest:
		cmd, err := wire.SetKeysCommand(req)
		if err != nil {
			return Change{}, err
		}
		return describeSetKeys(cmd, req.Policies()), nil
	case *tkcoordv1.TopUpKeyRequest:
		after := describeAmount(req.Amount, req.Reference) + formatUnlessZero(" window=%s", req.Window)
		return Change{Action: changeKeyTopUp, Target: targetOf(req), After: after}, nil
	case *tkcoordv1.RevokeTopUpRequest:
		return Change{Action: changeKeyRevoke, Target: targetOf(req), After: fmt.Sprintf("reference=%q", req.Reference)}, nil
	case *tkcoordv1.ResetKeyRequest:
		return Change{Action: changeKeyReset, Target: targetOf(req)}, nil
	case *tkcoordv1.RefundKeyRequest:
		after := describeAmount(req.Amount, req.Reference) + formatUnlessZero(" reset_at_ms=%d", req.ResetAtMs)
		return Change{Action: changeKeyRefund, Target: targetOf(req), After: after}, nil
	case *tkcoordv1.CancelReservationRequest:
		return Change{Action: changeReservationCancel, Target: req.Id}, nil
	}
	return Change{}, fmt.Errorf("%s changes no key", typeName(req))
}

func describeAmount(amount int64, reference string) string {
	return fmt.Sprint("amount=", amount) + formatUnlessZero(" reference=%q", reference)
}
