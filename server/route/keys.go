package route

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/methods"
	"github.com/tkcoord/tkcoord/transport"
)

// A KeyChange says how a call that changes keys is executed.
type KeyChange struct {
	// Audit is the note for the audit record that the change writes, or nil if it leaves no record.
	Audit *fsm.AuditNote
	// ByApplication is fsm.AdjustKey.ByApplication.
	ByApplication bool

	// envoyRefund is nil unless the call is a refund for an Envoy, and has the limit in its descriptor, or 0. Only nodes
	// can set it; see the field limits of tkcoordv1.Call.
	envoyRefund *tkcoordv1.PartLimits
	// noWait is true for a reset, a refund or a revocation that must not wait for a recall.
	noWait bool
}

// encode sets the fields of a forwarded call that stand for k.
func (k *KeyChange) encode(w *tkcoordv1.Call) {
	w.ByApplication, w.NoWait = k.ByApplication, k.noWait
	if k.Audit != nil {
		w.Audit = wire.NoteToProto(k.Audit)
	}
	if k.envoyRefund != nil {
		w.Limits = []*tkcoordv1.PartLimits{k.envoyRefund}
	}
}

// keyChangeFromProto is the reverse of KeyChange.encode.
func keyChangeFromProto(w *tkcoordv1.Call) KeyChange {
	k := KeyChange{ByApplication: w.ByApplication, noWait: w.NoWait}
	if w.Audit != nil {
		k.Audit = new(wire.NoteFromProto(w.Audit))
	}
	if len(w.Limits) > 0 {
		k.envoyRefund = w.Limits[0]
	}
	return k
}

// ChangesKeys reports whether c is a call of the service Keys that is not a read.
func (c *Call) ChangesKeys() bool { return c.isKeyCall() && !c.Request.isRead() }

// Change is like Dispatch, but returns only when the change is in force at all reachable nodes and homes.
func Change[Q, R proto.Message](ctx context.Context, r *Router, op *Operation[Q, R], req Q, how KeyChange) (none R, _ error) {
	begin := time.Now()
	c, err := op.newCall(ctx, req)
	if err == nil {
		c.KeyChange = how
		r.Confine(&c.Call, incoming.FromContext(ctx).Caller)
		err = c.dispatch(ctx, r)
	}
	if err != nil {
		return none, r.CallerStatus(ctx, begin, err)
	}
	c.awaitInForce(ctx, r)
	return c.Out, nil
}

// Refund gives the cost of part back to its key, but no more than the key has used, and writes no audit
// record. It waits for a leader until ctx ends, and refunds at most once. policies is access.Identity.Policies
// of the Envoy that asks. Envoy cannot name the time of the charge, so the refund is for now; see fsm.AdjustKey.ByEnvoy.
func (r *Router) Refund(ctx context.Context, part fsm.Part, policies []string) error {
	ctx = incoming.WithCaller(ctx, nil)
	c, err := RefundKey.newCall(ctx, &tkcoordv1.RefundKeyRequest{
		Policy: part.Policy, Key: cmp.Or(part.WholeKey, part.Key), Shortened: part.WholeKey == "", Amount: part.Cost,
		Plan: part.Requested.Plan, IdempotencyKey: rand.Text(), Now: true,
	})
	if err != nil {
		return err
	}
	c.KeyChange.envoyRefund = &tkcoordv1.PartLimits{Requested: part.Requested.Limit}
	r.Confine(&c.Call, &incoming.Caller{Identity: access.Identity{Policies: policies}})
	if err := c.dispatch(ctx, r); err != nil {
		return err
	}
	c.awaitInForce(ctx, r)
	return nil
}

// SignOut ends the sessions of a user of the console. A node makes this call for the user, who needs the roles of its method.
var SignOut = define(26, tkcoordv1.Admin_ListPolicies_FullMethodName, &Operation[*tkcoordv1.SignOutRequest, *tkcoordv1.SignOutResponse]{
	toCommand: signOutCommand, toResponse: signOutResponse,
})

func signOutCommand(_ *Router, _ *Call, req *tkcoordv1.SignOutRequest) (fsm.Command, error) {
	cmd := fsm.SignOut{Caller: bound.Owner(req.Caller)}
	return cmd, cmd.Validate()
}

func signOutResponse(*Router, *tkcoordv1.SignOutRequest, *transport.Applied) (*tkcoordv1.SignOutResponse, error) {
	return &tkcoordv1.SignOutResponse{}, nil
}

// dispatchKeyCallInRegion implements dispatch for the calls of the Keys service on a node of a region.
func (c *MessageCall[Q, R]) dispatchKeyCallInRegion(ctx context.Context, r *Router) error {
	inherited, own := r.policiesByOwner(&c.Call)
	if inherited != "" && own != "" {
		return wire.WithMessage(fsm.ErrRegion, fmt.Sprintf("the policy %s belongs to this region and %s to the root, "+
			"so one call cannot change both: send a call to each cluster", wire.Quote(own), wire.Quote(inherited)))
	}
	if inherited == "" || c.readsKeyAtHome(r) {
		// The catalog may be behind the leader, which then finds that the policy is the root's.
		if err := c.dispatchInCluster(ctx, r); !errors.Is(err, fsm.ErrForward) {
			return err
		}
	}
	err := c.forwardToParent(ctx, r)
	if errors.Is(err, fsm.ErrRegion) && !methods.Allows(c.method, access.Client) {
		const advice = "; tkcoord region add --allow-key-changes lets a region forward such requests"
		return r.SendToRootError(cmp.Or(inherited, c.firstPolicy()), advice)
	}
	return err
}

// SendToRootError returns the error of a region for a key call that its parent does not accept from it. advice ends the message.
func (r *Router) SendToRootError(policy, advice string) error {
	var parent tkcoordv1.ParentStatus
	if r.parent != nil {
		r.parent.Describe(&parent)
	}
	text := fmt.Sprintf("the keys of the policy %s are kept by the root cluster, so send this request there", wire.Quote(policy))
	if len(parent.Addresses) > 0 {
		text += "; the parent of this region is at " + strings.Join(parent.Addresses, ",")
	}
	return wire.WithMessage(fsm.ErrRegion, text+advice)
}

// KeyTarget returns the target in the audit record of a change to one key.
func KeyTarget(policy, key string) string { return policy + " " + key }
