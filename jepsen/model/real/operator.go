package real

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/model"
)

// changeKeyKind is the action in which the operator makes one of World.KeyActions.
var changeKeyKind = kind{"change key", "the operator says #"}

// KeyActionSyntax lists the forms of the elements of World.KeyActions.
const KeyActionSyntax = "limit=N, topup=N, refund=N, reset, reset-now, block, unblock, unset"

// The verbs of World.KeyActions. The first three are followed by an equals sign and a number.
const (
	setLimit = "limit"
	topUp    = "topup"
	refund   = "refund"
	reset    = "reset"
	resetNow = "reset-now" // a reset that cannot wait for a recall
	block    = "block"
	unblock  = "unblock"
	unset    = "unset"
)

// A keyAction is one element of World.KeyActions.
type keyAction struct {
	verb   string
	amount escrow.Credits
}

func parseKeyAction(text string) (keyAction, error) {
	verb, number, hasNumber := strings.Cut(text, "=")
	n, err := strconv.Atoi(number)
	switch {
	case !hasNumber && slices.Contains([]string{reset, resetNow, block, unblock, unset}, verb):
	case err == nil && n >= 1 && n <= 200 && slices.Contains([]string{setLimit, topUp, refund}, verb):
	default:
		return keyAction{}, fmt.Errorf("key action %q: want one of %s", text, KeyActionSyntax)
	}
	return keyAction{verb, escrow.Credits(n)}, nil
}

// command returns the command that performs the action.
func (a keyAction) command() fsm.Command {
	change := fsm.KeyChange{Key: budgetKey}
	adjust := &fsm.AdjustKey{Policy: policyName, Key: budgetKey, Amount: int64(a.amount), NoWait: a.verb == resetNow}
	switch a.verb {
	case topUp:
		adjust.Kind = fsm.TopUp
		return adjust
	case refund:
		adjust.Kind = fsm.Refund
		return adjust
	case reset, resetNow:
		adjust.Kind = fsm.Reset
		return adjust
	case setLimit:
		change.Fields, change.Record.Size.Limit = fsm.FieldLimit, int64(a.amount)
	case block:
		change.Fields, change.Record.BlockedUntil = fsm.FieldBlock, fsm.Forever
	case unblock:
		change.Fields = fsm.FieldUnblock
	case unset:
		change.Fields = fsm.AllKeyFields | fsm.FieldUnblock
	}
	return &fsm.SetKeys{Policy: policyName, Changes: []fsm.KeyChange{change}}
}

// keySettings are the fields of a key's record that the operator changes. The zero value stands for no
// record.
type keySettings struct {
	limit   escrow.Credits
	blocked bool
}

func (k *keySettings) serialize(f *codec) {
	num(f, &k.limit)
	f.bits(&k.blocked)
}

// after returns the settings that an action should result in.
func (k keySettings) after(a keyAction) keySettings {
	switch a.verb {
	case setLimit:
		k.limit = a.amount
	case block, unblock:
		k.blocked = a.verb == block
	case unset:
		return keySettings{}
	}
	return k
}

// An operator changes the one key of a world.
type operator struct {
	// changesLeft is how many more changes may take effect.
	changesLeft int
	// asked is the world's own account of the record, and stored is the state machine's record.
	asked, stored keySettings
}

func (o *operator) serialize(f *codec) {
	num(f, &o.changesLeft)
	o.asked.serialize(f)
	o.stored.serialize(f)
}

func (o *operator) describe(b *strings.Builder) {
	if o.asked.limit != 0 {
		fmt.Fprintf(b, " key's limit=%d", o.asked.limit)
	}
	if o.asked.blocked {
		b.WriteString(" blocked")
	}
}

func (o *operator) show(img *fsm.Image) {
	if p := &img.Policies[0]; p.Exists {
		p.RecordsID, img.NextPolicy = recordsID, recordsID+1
	}
	img.Keys = sized(img.Keys, 1)
	k := &img.Keys[0]
	*k = fsm.KeyImage{PolicyID: recordsID, Key: budgetKey, Exists: o.stored != keySettings{}}
	k.Size.Limit = int64(o.stored.limit)
	if o.stored.blocked {
		k.BlockedUntil = fsm.Forever
	}
}

func (o *operator) take(img *fsm.Image) {
	k := &img.Keys[0]
	o.stored = keySettings{escrow.Credits(k.Size.Limit), k.BlockedUntil != 0}
}

// keyLimit returns the key's limit, without adjustments, by the world's own account.
func (s *state) keyLimit() escrow.Credits {
	return cmp.Or(s.operator.asked.limit, escrow.Credits(s.policy.limit))
}

// keyActions appends an action of the given kind for each change that the operator may make now.
func (s *state) keyActions(dst []model.Action, kind uint8) []model.Action {
	if s.operator.changesLeft == 0 || !s.canFinishBatch() {
		return dst
	}
	for i, a := range s.keyOptions {
		isAdjustment := a.verb == topUp || a.verb == refund || a.verb == reset || a.verb == resetNow
		if isAdjustment || s.operator.asked.after(a) != s.operator.asked {
			dst = append(dst, choice{place: i}.of(kind))
		}
	}
	return dst
}

// changeKey proposes a change, and records it unless it is refused or waits for a recall. A change that
// waits has had no effect yet, so proposing it again is the same as a new change.
func (s *state) changeKey(a keyAction) (fsm.Result, error) {
	res, err := s.propose(a.command())
	if err == nil && res.Err == nil && res.Wait == nil {
		s.operator.changesLeft--
		s.operator.asked = s.operator.asked.after(a)
	}
	return res, err
}
