package console

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"net/http"
	"strconv"
	"strings"

	"google.golang.org/protobuf/types/known/fieldmaskpb"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/guard"
)

// A change takes three steps. The form on the page of a key or a policy leads to a confirmation page, whose form has
// an idempotency key. Submitting that form makes the change, and redirects to the first page.

// confirmationMs is how long a confirmation page is valid. The cluster remembers an idempotency key for a
// minute, so it recognizes every repeated submission that is accepted, including the time for the call.
const confirmationMs = 50_000

// A changeKind is one of the ways to change a key, or all keys of a policy.
type changeKind struct {
	method string
	// button labels the confirmation, and done reports the success.
	button, done string
}

var changeKinds = map[string]changeKind{
	"plan":    {tkcoordv1.Keys_SetKeys_FullMethodName, "Change plan", "The plan was changed."},
	"period":  {tkcoordv1.Keys_SetKeys_FullMethodName, "Change period", "The billing period was changed."},
	"release": {tkcoordv1.Keys_ReleaseAssumed_FullMethodName, "Release", "The assumed usage was released."},
	"topup":   {tkcoordv1.Keys_TopUpKey_FullMethodName, "Top up", "The key was topped up."},
	"reset":   {tkcoordv1.Keys_ResetKey_FullMethodName, "Reset usage", "The usage was reset."},
	"block":   {tkcoordv1.Keys_SetKeys_FullMethodName, "Block", "The key was blocked."},
	"unblock": {tkcoordv1.Keys_SetKeys_FullMethodName, "Unblock", "The block was lifted."},
}

var belongsToRoot = &failure{http.StatusConflict, "Not possible", "Change the keys of the root's policies in the console of the root."}

var noPolicyToChange = &failure{http.StatusConflict, "Not possible",
	"Each of your policies belongs to the root. " + belongsToRoot.Text}

// A change is a change that the user has asked for.
type change struct {
	changeKind
	// Policy is empty to block or unblock the key under all policies. A release has no Key.
	Kind, Policy, Key string
	// Plan is empty for the policy's own limit.
	Plan string
	// Amount and Window describe a top-up. Window is empty for the policy's own limit.
	Amount int64
	Window string
	// ForMs is the duration of a block, or 0 if it has no end. Note is its reason.
	ForMs int64
	Note  string
	// StartMs and EndMs are a billing period, in Unix ms. Both are 0 to remove the key's period.
	StartMs, EndMs int64
}

func (v *visit) parseChange() (change, *failure) {
	c := change{Kind: v.param("kind"), Policy: v.param("policy"), Key: v.storedKey(), Plan: v.param("plan")}
	c.changeKind, c.Amount = changeKinds[c.Kind], int64(v.numberParam("amount", 63))
	c.Window, c.ForMs, c.Note = v.param("window"), int64(v.numberParam("for", 53)), v.param("note")
	switch {
	case c.method == "", c.Policy == "" && !c.ChangesBlock():
		return c, &failure{http.StatusBadRequest, "Invalid request", "The request names no change that the console can make."}
	case c.ForMs == 0 && cmp.Or(v.param("for"), "0") != "0":
		return c, &failure{http.StatusUnprocessableEntity, "Invalid duration", "The duration must be a whole number of milliseconds."}
	case c.Kind == "topup" && c.Amount == 0:
		return c, &failure{http.StatusUnprocessableEntity, "Invalid amount", "The amount must be a whole number of at least 1."}
	case c.Kind == "period":
		return v.parsePeriod(c)
	}
	return c, nil
}

// URL returns the address of the confirmation page. The key stays in the URL, because a browser would alter
// its line breaks in a form.
func (c change) URL() string {
	return link("change", "kind", c.Kind, "policy", c.Policy, "key", c.Key, "plan", c.Plan, "amount", c.Amount,
		"window", c.Window, "for", c.ForMs, "note", c.Note, "start", formatTimeInput(c.StartMs), "end", formatTimeInput(c.EndMs))
}

// Origin returns the address of the page that offers c. done is the kind of a change that the page confirms, or "".
func (c change) Origin(done string) string {
	if c.Kind == "release" {
		return link("policy", "name", c.Policy, "done", done)
	}
	return link("key", "policy", c.Policy, "key", c.Key, "done", done)
}

// ChangesBlock reports whether c blocks or unblocks its key.
func (c change) ChangesBlock() bool { return c.Kind == "block" || c.Kind == "unblock" }

// listPoliciesOf returns the policies under which c changes its key. Without c.Policy, they are all that count keys
// and are open to the caller, except the skipped ones, for which this cluster would refuse the whole change.
func (v *visit) listPoliciesOf(c change) (names, skipped []string, _ *failure) {
	if c.Policy != "" {
		return []string{c.Policy}, nil, nil
	}
	for req := (&tkcoordv1.ListPoliciesRequest{PageSize: wire.MaxKeyChanges}); len(names) <= wire.MaxKeyChanges; {
		res, f := call(v, v.services.Admin.ListPolicies, req)
		if len(res.GetPolicies()) == 0 {
			if len(names) == 0 {
				f = cmp.Or(f, noPolicyToChange)
			}
			return names, skipped, f
		}
		for _, s := range res.Policies {
			d, f := definitionOf(s)
			if f != nil {
				return nil, nil, f
			}
			switch {
			case !d.CountsKeys():
			case d.Inherited:
				skipped = append(skipped, d.Name)
			default:
				names = append(names, d.Name)
			}
		}
		req.Offset += uint32(len(res.Policies))
	}
	text := "One change covers at most " + formatNumber(wire.MaxKeyChanges) + " policies, so choose a single policy."
	return nil, nil, &failure{http.StatusUnprocessableEntity, "Too many policies", text}
}

// makeChange makes the change c. policies is the result of listPoliciesOf. The error is a status error.
func (v *visit) makeChange(c change, policies []string, idempotencyKey string) (err error) {
	ctx, keys := v.req.Context(), v.services.Keys
	switch c.Kind {
	case "block", "unblock":
		req := &tkcoordv1.SetKeysRequest{Policy: policies[0], IdempotencyKey: idempotencyKey}
		for _, name := range policies {
			x := &tkcoordv1.KeyChange{Policy: name, Key: c.Key, Shortened: true, Unblock: c.Kind == "unblock"}
			if !x.Unblock {
				x.Record, x.BlockForMs = &tkcoordv1.KeyRecord{Blocked: true, BlockNote: c.Note}, c.ForMs
			}
			req.Changes = append(req.Changes, x)
		}
		_, err = guard.Call(ctx, v.req, keys.SetKeys, req)
	case "topup":
		_, err = guard.Call(ctx, v.req, keys.TopUpKey, &tkcoordv1.TopUpKeyRequest{
			Policy: c.Policy, Window: c.Window, Key: c.Key, Shortened: true, Amount: c.Amount, IdempotencyKey: idempotencyKey,
			Reference: topUpReference(idempotencyKey),
		})
	case "reset":
		req := &tkcoordv1.ResetKeyRequest{Policy: c.Policy, Key: c.Key, Shortened: true, IdempotencyKey: idempotencyKey}
		_, err = guard.Call(ctx, v.req, keys.ResetKey, req)
	case "release": // A repeat finds nothing to release, so it needs no idempotency key.
		_, err = guard.Call(ctx, v.req, keys.ReleaseAssumed, &tkcoordv1.ReleaseAssumedRequest{Policy: c.Policy})
	default:
		req := c.recordRequest()
		req.IdempotencyKey = idempotencyKey
		_, err = guard.Call(ctx, v.req, keys.SetKeys, req)
	}
	return err
}

// recordRequest returns the request for a change of the plan or the period. The kind of c names that part of the record.
func (c change) recordRequest() *tkcoordv1.SetKeysRequest {
	record := &tkcoordv1.KeyRecord{Plan: c.Plan}
	if c.Kind == "period" {
		record = &tkcoordv1.KeyRecord{PeriodStartMs: c.StartMs, PeriodEndMs: c.EndMs}
	}
	x := &tkcoordv1.KeyChange{Key: c.Key, Shortened: true, Record: record, UpdateMask: &fieldmaskpb.FieldMask{Paths: []string{c.Kind}}}
	return &tkcoordv1.SetKeysRequest{Policy: c.Policy, Changes: []*tkcoordv1.KeyChange{x}}
}

// topUpReference returns the reference by which the top-up of a confirmation can be listed and revoked.
func topUpReference(confirmation string) string { return "console-" + confirmation }

type changePage struct {
	change
	Button            string
	Policies, Skipped []string
	// Status is that of the policy or window that the change names. It is nil for a release, and for a change under all policies.
	Status *tkcoordv1.KeyStatus
	// Release and Period are the effects of the changes of those kinds, and otherwise nil.
	Release *tkcoordv1.ReleaseAssumedResponse
	Period  *periodEffect
	// Confirmation is the idempotency key. It begins with the time of the page and a dot.
	Confirmation string
	// Expired is true if the user has submitted an earlier page too late.
	Expired bool
}

// Warning returns the reason why the change may not have the intended effect, or "".
func (p changePage) Warning() string { return wire.WarnOfAddressKey(p.Key) }

// Reference returns the reference that a top-up gets.
func (p changePage) Reference() string { return topUpReference(p.Confirmation) }

func showChange(v *visit) {
	c, f := v.parseChange()
	if f := cmp.Or(f, v.checkRole(c.method)); f != nil {
		v.showFailure(f)
		return
	}
	page := changePage{
		change: c, Button: c.button, Confirmation: fmt.Sprintf("%d.%s", v.node.ClockMs, rand.Text()), Expired: v.param("expired") != "",
	}
	page.Policies, page.Skipped, f = v.listPoliciesOf(c)
	if f == nil && c.Policy != "" {
		f = page.addFigures(v)
	}
	if f != nil {
		v.showFailure(f)
		return
	}
	v.render(http.StatusOK, "change", frame{Title: c.button}, page)
}

// addFigures adds what the user must know to confirm a change under one policy.
func (p *changePage) addFigures(v *visit) (f *failure) {
	if p.Kind == "release" {
		p.Release, f = callLeader(v, v.services.Keys.ReleaseAssumed, &tkcoordv1.ReleaseAssumedRequest{Policy: p.Policy, ValidateOnly: true})
		return f
	}
	s, f := v.readKey(p.Policy, p.Key)
	if f == nil && p.Kind == "period" {
		p.Period, p.Window, f = v.previewPeriod(p.change, s)
	}
	p.Status = statusOfWindow(s, p.Window)
	return f
}

func submitChange(v *visit) {
	c, f := v.parseChange()
	if f != nil {
		v.showFailure(f)
		return
	}
	confirmation := v.r.PostForm.Get("confirmation")
	if confirmation == "" {
		v.redirect(c.URL())
		return
	}
	issued, _, _ := strings.Cut(confirmation, ".")
	if at, err := strconv.ParseInt(issued, 10, 64); err != nil || at < v.node.ClockMs-confirmationMs {
		v.redirect(c.URL() + "&expired=1")
		return
	}
	policies, _, f := v.listPoliciesOf(c)
	if f != nil {
		v.showFailure(f)
		return
	}
	// Unlike a read, a change that the role forbids is attempted, so that the audit log records it.
	if err := v.makeChange(c, policies, confirmation); err != nil {
		f := failureOf(err)
		if f.Status == http.StatusServiceUnavailable {
			f.Title, f.Text = "The outcome is unknown", f.Text+" Reload this page to try again. The change is not made twice."
		}
		v.showFailure(f)
		return
	}
	v.redirect(c.Origin(c.Kind))
}
