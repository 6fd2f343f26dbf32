package service

import (
	"context"
	"log/slog"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/methods"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/route"
)

// Keys serves tkcoord.v1.Keys. All of its calls but the lists are routed, like checks.
type Keys struct {
	tkcoordv1.UnimplementedKeysServer
	catalog *catalog.Catalog
	router  *route.Router
	log     *slog.Logger
	admin   *Admin
	denials denialReader
	gate    *admission.Gate
}

// GetKey describes a key, from the leader's state after a read barrier.
func (k *Keys) GetKey(ctx context.Context, req *tkcoordv1.GetKeyRequest) (*tkcoordv1.GetKeyResponse, error) {
	return route.Dispatch(ctx, k.router, route.GetKey, req)
}

// SetKeys changes the records of keys atomically.
func (k *Keys) SetKeys(ctx context.Context, req *tkcoordv1.SetKeysRequest) (*tkcoordv1.SetKeysResponse, error) {
	if !req.ValidateOnly {
		return changeKeys(ctx, k, route.SetKeys, req)
	}
	res, err := route.Dispatch(ctx, k.router, route.SetKeys, req)
	if err == nil {
		addWarnings(req, res)
	}
	return res, err
}

// TopUpKey adds units to the current window of a key.
func (k *Keys) TopUpKey(ctx context.Context, req *tkcoordv1.TopUpKeyRequest) (*tkcoordv1.TopUpKeyResponse, error) {
	return changeKeys(ctx, k, route.TopUpKey, req)
}

// RevokeTopUp takes back a top-up by its reference.
func (k *Keys) RevokeTopUp(ctx context.Context, req *tkcoordv1.RevokeTopUpRequest) (*tkcoordv1.RevokeTopUpResponse, error) {
	return changeKeys(ctx, k, route.RevokeTopUp, req)
}

// ResetKey gives a key its whole limit again.
func (k *Keys) ResetKey(ctx context.Context, req *tkcoordv1.ResetKeyRequest) (*tkcoordv1.ResetKeyResponse, error) {
	return changeKeys(ctx, k, route.ResetKey, req)
}

// RefundKey gives used units back to a key.
func (k *Keys) RefundKey(ctx context.Context, req *tkcoordv1.RefundKeyRequest) (*tkcoordv1.RefundKeyResponse, error) {
	return changeKeys(ctx, k, route.RefundKey, req)
}

// PauseKey denies the requests of a key for a while. Like a charge, it is not audited, whoever the caller is.
func (k *Keys) PauseKey(ctx context.Context, req *tkcoordv1.PauseKeyRequest) (*tkcoordv1.PauseKeyResponse, error) {
	return route.Change(ctx, k.router, route.PauseKey, req, route.KeyChange{})
}

// checkAdjustment returns an *fsm.FieldError for a top-up without a reference, and for a refund that does not name exactly one of
// a time and now. Neither has a safe default: a repeated top-up would count twice, and a late refund would lower the usage of
// the wrong period. The calls of all front ends and of regions pass this check, so they need none of their own.
func checkAdjustment(req proto.Message) error {
	switch req := req.(type) {
	case *tkcoordv1.TopUpKeyRequest:
		if req.Reference == "" {
			return &fsm.FieldError{Field: "reference", Value: "none", Want: "a unique name for the top-up, such as the ID of its payment"}
		}
	case *tkcoordv1.RefundKeyRequest:
		if req.ChargedAtMs == 0 && !req.Now {
			const want = `the time in the charge's decision, or "now" for the current windows; ` +
				"a decision without a time has nothing to refund"
			return &fsm.FieldError{Field: "charged_at_ms", Value: "none or 0", Want: want}
		}
		if req.ChargedAtMs != 0 && req.Now {
			return &fsm.FieldError{Field: "charged_at_ms", Value: `both a time and "now"`, Want: "only one of them"}
		}
	}
	return nil
}

// classifyChange says how a call of method, which changes keys, is treated for the caller of ctx. byApplication is true for a
// reset or a refund that needs the policy's applicationRefunds. Such a change is not audited, because an application may make
// one for each login. All front ends share this rule, and no field of a request affects it. For the calls of regions, see
// route.Router.AdoptFromRegion.
func classifyChange(ctx context.Context, method string) (byApplication, isAudited bool) {
	by, isFromEdge := incoming.CallerOf(ctx), incoming.FromContext(ctx).IsForApplication
	switch {
	case !methods.Allows(method, access.Client):
		return false, true
	case by.Via == "":
		// A caller without an identity may be an operator, who must not be refused, or an application, which would flood the log.
		return isFromEdge, false
	}
	return isFromEdge || by.Role.IsApplication(), !by.Role.IsApplication()
}

// changeKeys executes a request that changes keys. If the call is audited, the log entry that makes the
// change also writes the audit record.
func changeKeys[Q, R proto.Message](ctx context.Context, k *Keys, op *route.Operation[Q, R], req Q) (none R, _ error) {
	change, err := describeKeyCall(req)
	if err != nil {
		return none, rpcerr.Status(err, "", k.log)
	}
	byApplication, isAudited := classifyChange(ctx, methods.OfRequest(req))
	how := route.KeyChange{ByApplication: byApplication}
	if isAudited {
		how.Audit = new(k.admin.audit.newNote(ctx, change))
	}
	res, err := route.Change(ctx, k.router, op, req, how)
	if err != nil {
		return none, err
	}
	addWarnings(req, res)
	return res, nil
}

// addWarnings sets the warnings in res, which is the response to req, a change to keys.
func addWarnings(req, res proto.Message) {
	var keys []route.KeyRequest
	switch req := req.(type) {
	case *tkcoordv1.SetKeysRequest:
		keys = route.ChangedKeys(req)
	case route.KeyRequest:
		keys = []route.KeyRequest{req}
	}
	var warnings []string
	for _, key := range keys {
		text := wire.WarnOfAddressKey(key.GetKey())
		if isNew := text != "" && !slices.Contains(warnings, text); isNew && len(warnings) < route.MaxWarnings {
			warnings = append(warnings, text)
		}
	}
	switch res := res.(type) {
	case *tkcoordv1.SetKeysResponse:
		// The leader has added warnings of its own, and the parent of a region also these.
		fromLeader := slices.DeleteFunc(res.Warnings, func(text string) bool { return slices.Contains(warnings, text) })
		res.Warnings = append(warnings, fromLeader...)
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
