package console

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"net/http"
	"strconv"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/fieldmaskpb"
)

// A change of a key takes three steps. The form on the key's page leads to a confirmation page, whose form has
// an idempotency key. Submitting that form makes the change, and redirects to the key's page.

// confirmationMs is how long a confirmation page is valid. The cluster remembers an idempotency key for a
// minute, so it recognizes every repeated submission that is accepted, including the time for the call.
const confirmationMs = 50_000

// A changeKind is one of the ways to change a key.
type changeKind struct {
	method string
	// button labels the confirmation, and done reports the success.
	button, done string
}

var changeKinds = map[string]changeKind{
	"plan":  {tkcoordv1.Keys_SetKeys_FullMethodName, "Change plan", "The plan was changed."},
	"topup": {tkcoordv1.Keys_TopUpKey_FullMethodName, "Top up", "The key was topped up."},
	"reset": {tkcoordv1.Keys_ResetKey_FullMethodName, "Reset usage", "The usage was reset."},
}

// A change is a change of a key that the user has asked for.
type change struct {
	changeKind
	Kind, Policy, Key string
	// Plan is empty for the policy's own limit.
	Plan   string
	Amount int64
}

func (v *visit) parseChange() (change, *failure) {
	c := change{Kind: v.param("kind"), Policy: v.param("policy"), Key: v.storedKey(), Plan: v.param("plan")}
	c.changeKind, c.Amount = changeKinds[c.Kind], int64(v.numberParam("amount", 63))
	switch {
	case c.method == "":
		return c, &failure{http.StatusBadRequest, "Invalid request", "The request names no change that the console can make."}
	case c.Kind == "topup" && c.Amount == 0:
		return c, &failure{http.StatusUnprocessableEntity, "Invalid amount", "The amount must be a whole number of at least 1."}
	}
	return c, nil
}

// URL returns the address of the confirmation page. The key stays in the URL, because a browser would alter
// its line breaks in a form.
func (c change) URL() string {
	return link("change", "kind", c.Kind, "policy", c.Policy, "key", c.Key, "plan", c.Plan, "amount", c.Amount)
}

func (c change) request(idempotencyKey string) proto.Message {
	switch c.Kind {
	case "topup":
		return &tkcoordv1.TopUpKeyRequest{Policy: c.Policy, Key: c.Key, Shortened: true, Amount: c.Amount, IdempotencyKey: idempotencyKey}
	case "reset":
		return &tkcoordv1.ResetKeyRequest{Policy: c.Policy, Key: c.Key, Shortened: true, IdempotencyKey: idempotencyKey}
	}
	return &tkcoordv1.SetKeysRequest{Policy: c.Policy, IdempotencyKey: idempotencyKey, Changes: []*tkcoordv1.KeyChange{{
		Key: c.Key, Shortened: true,
		Record: &tkcoordv1.KeyRecord{Plan: c.Plan}, UpdateMask: &fieldmaskpb.FieldMask{Paths: []string{"plan"}},
	}}}
}

type changePage struct {
	change
	Button string
	Status *tkcoordv1.KeyStatus
	// Confirmation is the idempotency key. It begins with the time of the page and a dot.
	Confirmation string
	// Expired is true if the user has submitted an earlier page too late.
	Expired bool
}

func showChange(v *visit) {
	c, f := v.parseChange()
	if f := cmp.Or(f, v.checkRole(c.method)); f != nil {
		v.showFailure(f)
		return
	}
	status, f := v.readKey(c.Policy, c.Key)
	if f != nil {
		v.showFailure(f)
		return
	}
	page := changePage{c, c.button, status, fmt.Sprintf("%d.%s", v.node.ClockMs, rand.Text()), v.param("expired") != ""}
	v.render(http.StatusOK, "change", frame{Title: c.button, Section: "policies"}, page)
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
	// Unlike a read, a change that the role forbids is attempted, so that the audit log records it.
	if _, err := v.req.Call(v.req.Context(), c.method, c.request(confirmation)); err != nil {
		f := failureOf(err)
		if f.Status == http.StatusServiceUnavailable {
			f.Title, f.Text = "The outcome is unknown", f.Text+" Reload this page to try again. The change is not made twice."
		}
		v.showFailure(f)
		return
	}
	v.redirect(link("key", "policy", c.Policy, "key", c.Key, "done", c.Kind))
}
