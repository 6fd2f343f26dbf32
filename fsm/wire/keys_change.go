package wire

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// MaxKeyChanges bounds the changes in one SetKeysRequest.
const MaxKeyChanges = fsm.MaxKeyChanges

// SetKeysCommand converts a request, and shortens its long keys. It rejects the
// values that the command cannot represent, such as a limit of 0. The command validates the others.
func SetKeysCommand(req *tkcoordv1.SetKeysRequest) (*fsm.SetKeys, error) {
	if len(req.Changes) > fsm.MaxKeyChanges {
		return nil, tooMany("changes", len(req.Changes), fsm.MaxKeyChanges)
	}
	cmd := &fsm.SetKeys{Policy: req.Policy, Changes: make([]fsm.KeyChange, len(req.Changes))}
	for i, w := range req.Changes {
		cmd.Changes[i] = fsm.KeyChange{
			Policy: w.GetPolicy(), Key: escrow.StoredKey(w.GetKey(), w.GetShortened()), BlockFor: clock.Millis(w.GetBlockForMs()),
			ExpiresIn: clock.Millis(w.GetExpiresInMs()), EventTime: clock.Millis(w.GetEventTimeMs()), AllowsEnded: w.GetAllowEnded(),
		}
		if err := readKeyChange(w, &cmd.Changes[i]); err != nil {
			return nil, cmd.ErrorAt(i, err)
		}
	}
	return cmd, nil
}

// keyFields maps the paths of an update mask to the fields that they replace.
var keyFields = func() map[string]fsm.KeyFields {
	fields := map[string]fsm.KeyFields{"*": fsm.AllKeyFields}
	for _, part := range fsm.RecordParts() {
		for _, path := range part.Paths() {
			fields[path] = part.Fields
		}
		if part.RemovedBy != "" {
			fields[part.RemovedBy] = part.Fields
		}
	}
	// An expiry alone does not replace its part. The field of expires_at_ms depends on the rest of the change; see assignExpiry.
	fields["plan_expires_at_ms"], fields["expires_at_ms"] = fsm.FieldPlanExpiry, 0
	return fields
}()

// readKeyChange sets the record and the fields of c.
func readKeyChange(w *tkcoordv1.KeyChange, c *fsm.KeyChange) (err error) {
	c.Record, err = KeyRecordFromProto(w.GetRecord())
	if err != nil {
		return err
	}
	paths := w.GetUpdateMask().GetPaths()
	if len(paths) == 0 {
		paths = w.GetRecord().PresentPaths()
	}
	switch {
	case c.BlockFor != 0 && w.GetRecord().GetBlockedUntilMs() != 0:
		return fieldError("block_for_ms", c.BlockFor, "either that or blocked_until_ms")
	case w.GetWindow() != "" && slices.Contains(paths, "*"):
		return fieldError("window", fmt.Sprintf("%.64q", w.GetWindow()), "no window in a change that replaces the whole record")
	case w.GetUnset() && (len(paths) > 0 || c.BlockFor != 0 || c.ExpiresIn != 0):
		return fieldError("unset", "other fields too", "no fields of the record with it")
	case w.GetUnset() && w.GetWindow() != "":
		c.Fields = fsm.FieldLimit
	case w.GetUnset():
		c.Fields = fsm.PlanAndExceptions
	}
	if err := cmp.Or(selectFields(paths, c), assignExpiry(paths, c), moveToWindow(w.GetWindow(), c)); err != nil {
		return err
	}
	if c.BlockFor != 0 {
		c.Fields |= fsm.FieldBlock
	}
	if w.GetUnblock() {
		c.Fields |= fsm.FieldUnblock
	}
	if c.Fields == 0 {
		return fieldError("record", "nothing to change", "a field such as limit or plan, or else unset or unblock")
	}
	return nil
}

// selectFields adds the fields that the paths of a mask select to c, and removes the other exceptions from its record.
func selectFields(paths []string, c *fsm.KeyChange) error {
	r, windows := &c.Record, map[string]fsm.WindowException{}
	var besideUnlimited fsm.KeyFields
	for _, path := range paths {
		fields, isKnown := keyFields[path]
		if name, isWindow := strings.CutPrefix(path, tkcoordv1.WindowPath); isWindow {
			fields, windows[name] = fsm.FieldWindows, fsm.WindowException{Window: name}
		} else if !isKnown {
			return fieldError("update_mask", fmt.Sprintf("%.64q", path), `the name of a field of the record, or "*"`)
		}
		if path == "*" && r.PeriodStart == 0 && r.PeriodEnd == 0 {
			fields &^= fsm.FieldPeriod // The removal of a period may give a new quota, so a caller must name it.
		}
		c.Fields |= fields
		if path != "unlimited" {
			besideUnlimited |= fields
		}
	}
	for _, w := range r.Windows {
		if _, isSelected := windows[w.Window]; isSelected || c.Fields&fsm.FieldOtherWindows != 0 {
			windows[w.Window] = w
		}
	}
	r.Windows = slices.SortedFunc(maps.Values(windows), func(a, b fsm.WindowException) int { return cmp.Compare(a.Window, b.Window) })
	if c.Fields&fsm.FieldLimit == 0 {
		r.Size = policy.Size{}
	}
	c.OnlyIfUnlimited = slices.Contains(paths, "unlimited") && besideUnlimited&fsm.FieldLimit == 0 && r.Size == policy.Size{}
	c.AllowsEnded = c.AllowsEnded || slices.Contains(paths, "*")
	return nil
}

// assignExpiry gives expires_at_ms or expires_in_ms to the exception that c sets, or else to the plan.
func assignExpiry(paths []string, c *fsm.KeyChange) error {
	r := &c.Record
	at, isSelected := r.ExpiresAt, slices.Contains(paths, "expires_at_ms") || slices.Contains(paths, "*")
	r.ExpiresAt = 0
	switch {
	case c.ExpiresIn != 0 && at != 0:
		return fieldError("expires_in_ms", c.ExpiresIn, "either that or expires_at_ms")
	case !isSelected && c.ExpiresIn == 0:
		return nil
	case c.ExpiresIn != 0 && r.SetsException() && c.Fields&fsm.FieldPlan != 0 && r.Plan != "" && r.PlanExpiresAt == 0:
		// The caller may mean a trial, whose plan would never end. expires_at_ms is accepted, because exported records have it.
		return fieldError("expires_in_ms", c.ExpiresIn, "the plan and the exception in separate calls, because it can end only one of them")
	case r.SetsException():
	case r.PlanExpiresAt != 0 && (at != 0 || c.ExpiresIn != 0):
		return fieldError("plan_expires_at_ms", r.PlanExpiresAt, "no second expiry, because the change sets no exception")
	case at == 0 && c.ExpiresIn == 0 && c.Fields&fsm.FieldLimit != 0: // The change clears an exception with its expiry.
	case c.Fields&fsm.FieldPlan == 0:
		c.Fields |= fsm.FieldPlanExpiry
	}
	r.SetExpiry(at)
	return nil
}

// moveToWindow makes the exception in c that of the named window, unless the name is empty.
func moveToWindow(name string, c *fsm.KeyChange) error {
	r := &c.Record
	switch {
	case name == "":
		return nil
	case c.Fields&(fsm.FieldLimit|fsm.FieldWindows) != fsm.FieldLimit || c.OnlyIfUnlimited:
		return fieldError("window", fmt.Sprintf("%.64q", name), "a limit, a burst, unlimited or unset with it, and no other windows")
	}
	r.Windows = []fsm.WindowException{{Window: name, Size: r.Size, ExpiresAt: r.ExpiresAt}}
	r.Size, r.ExpiresAt, c.Fields = policy.Size{}, 0, c.Fields&^fsm.FieldLimit|fsm.FieldWindows
	return nil
}

// checkLimitAndBurst returns an error if an optional limit or burst is present and out of range.
func checkLimitAndBurst(limit, burst *int64) error {
	isOutOfRange := func(n *int64) bool { return n != nil && (*n < 1 || *n > int64(escrow.MaxCredits)) }
	switch {
	case isOutOfRange(limit):
		return fieldError("limit", *limit, fmt.Sprintf("1 to %d; to deny all requests, block the key", escrow.MaxCredits))
	case isOutOfRange(burst):
		return fieldError("burst", *burst, fmt.Sprintf("1 to %d", escrow.MaxCredits))
	}
	return nil
}

// KeyRecordFromProto converts w, which may be nil.
func KeyRecordFromProto(w *tkcoordv1.KeyRecord) (r fsm.KeyRecord, _ error) {
	if w == nil {
		return r, nil
	}
	weight := math.Round(w.GetWeight() * float64(fair.One))
	switch err := checkLimitAndBurst(w.Limit, w.Burst); {
	case err != nil:
		return r, err
	case w.Weight != nil && (math.IsNaN(weight) || weight < 1 || weight > float64(fair.MaxWeight)):
		return r, fieldError("weight", *w.Weight, fmt.Sprintf("0.001 to %d", fair.MaxWeight/fair.One))
	}
	r = fsm.KeyRecord{
		Size: policy.Size{Limit: w.GetLimit(), Burst: w.GetBurst(), Weight: fair.Weight(weight), Unlimited: w.Unlimited},
		Plan: w.Plan, PlanExpiresAt: clock.Millis(w.PlanExpiresAtMs), ExpiresAt: clock.Millis(w.ExpiresAtMs),
		BlockedUntil: clock.Millis(w.BlockedUntilMs), BlockNote: w.BlockNote, Note: w.Note,
		PeriodStart: clock.Millis(w.PeriodStartMs), PeriodEnd: clock.Millis(w.PeriodEndMs),
	}
	if w.Blocked && r.BlockedUntil == 0 {
		r.BlockedUntil = fsm.Forever
	}
	for _, name := range slices.Sorted(maps.Keys(w.Windows)) {
		x := cmp.Or(w.Windows[name], &tkcoordv1.WindowException{})
		if err := checkLimitAndBurst(x.Limit, x.Burst); err != nil {
			return r, fmt.Errorf("window %.64q: %w", name, err)
		}
		size := policy.Size{Limit: x.GetLimit(), Burst: x.GetBurst(), Unlimited: x.Unlimited}
		r.Windows = append(r.Windows, fsm.WindowException{Window: name, Size: size, ExpiresAt: clock.Millis(x.ExpiresAtMs)})
	}
	return r, nil
}

// keyRecordToProto converts r, and returns nil if r is zero.
func keyRecordToProto(r *fsm.KeyRecord) *tkcoordv1.KeyRecord {
	if r.IsZero() {
		return nil
	}
	w := &tkcoordv1.KeyRecord{
		Plan: r.Plan, Unlimited: r.Size.Unlimited, Limit: unlessZero(r.Size.Limit), Burst: unlessZero(r.Size.Burst),
		Weight: unlessZero(weightToFloat(r.Size.Weight)), Blocked: r.BlockedUntil != 0, ExpiresAtMs: int64(r.ExpiresAt), Note: r.Note,
		PeriodStartMs: int64(r.PeriodStart), PeriodEndMs: int64(r.PeriodEnd),
		PlanExpiresAtMs: int64(r.PlanExpiresAt), BlockNote: r.BlockNote,
	}
	if r.BlockedUntil != fsm.Forever {
		w.BlockedUntilMs = int64(r.BlockedUntil)
	}
	for _, x := range r.Windows {
		w.SetWindow(x.Window, &tkcoordv1.WindowException{
			Unlimited: x.Size.Unlimited, Limit: unlessZero(x.Size.Limit), Burst: unlessZero(x.Size.Burst), ExpiresAtMs: int64(x.ExpiresAt),
		})
	}
	return w
}

// SetKeysResponse converts the result of the command for req. The response has no status.
func SetKeysResponse(req *tkcoordv1.SetKeysRequest, changed *fsm.KeysChanged) *tkcoordv1.SetKeysResponse {
	res := &tkcoordv1.SetKeysResponse{Changed: int64(changed.Count)}
	for _, x := range changed.Ignored {
		c := req.Changes[x.Index]
		w := &tkcoordv1.IgnoredChange{
			Index: int32(x.Index), Policy: req.PolicyOf(c), Key: escrow.StoredKey(c.Key, c.Shortened),
			Fields: x.Fields.PartNames(), LatestEventTimeMs: int64(x.LatestEvent),
		}
		for _, window := range x.Windows {
			w.Fields = append(w.Fields, tkcoordv1.WindowPath+window)
		}
		res.Ignored = append(res.Ignored, w)
	}
	return res
}
