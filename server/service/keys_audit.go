package service

import (
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/route"
)

// This file describes the changes of keys for the audit log.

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

// targetOf returns the route.KeyTarget of a request, with the stored form of its key.
func targetOf(req route.KeyRequest) string {
	return route.KeyTarget(req.GetPolicy(), escrow.StoredKey(req.GetKey(), req.GetShortened()))
}

// describeKeyCall returns the Change for the request of a call that changes keys. It fails if the request is invalid.
func describeKeyCall(req proto.Message) (Change, error) {
	if err := checkAdjustment(req); err != nil {
		return Change{}, err
	}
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
		after := describeAmount(req.Amount, req.Reference) + formatUnlessZero(" charged_at_ms=%d", req.ChargedAtMs)
		return Change{Action: changeKeyRefund, Target: targetOf(req), After: after}, nil
	case *tkcoordv1.CancelReservationRequest:
		return Change{Action: changeReservationCancel, Target: req.Id}, nil
	}
	return Change{}, fmt.Errorf("%s changes no key", proto.MessageName(req))
}

func describeAmount(amount int64, reference string) string {
	return fmt.Sprint("amount=", amount) + formatUnlessZero(" reference=%q", reference)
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
		change.Target = route.KeyTarget(policies[0], cmd.Changes[0].Key)
		if change.Action == changeKeySet || change.Action == changeKeyBlock || cmd.Changes[0].EventTime != 0 {
			change.After = wire.DescribeKeyChange(&cmd.Changes[0])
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

// formatUnlessZero formats v, but returns "" if v is zero.
func formatUnlessZero[T comparable](format string, v T) string {
	var zero T
	if v == zero {
		return ""
	}
	return fmt.Sprintf(format, v)
}
