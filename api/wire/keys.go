package wire

import (
	"cmp"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"math"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// SetKeysCommand converts a request, and shortens its long keys. It rejects the
// values that the command cannot represent, such as a limit of 0. The command validates the others.
func SetKeysCommand(req *tkcoordv1.SetKeysRequest) (*fsm.SetKeys, error) {
	if len(req.Changes) > fsm.MaxKeyChanges {
		return nil, tooMany("changes", len(req.Changes), fsm.MaxKeyChanges)
	}
	cmd := &fsm.SetKeys{Policy: req.Policy, Changes: make([]fsm.KeyChange, len(req.Changes))}
	for i, w := range req.Changes {
		cmd.Changes[i].Key = escrow.StoredKey(w.GetKey(), w.GetShortened())
		if err := readKeyChange(w, &cmd.Changes[i]); err != nil {
			return nil, cmd.ErrorAt(i, err)
		}
	}
	return cmd, nil
}

// keyFields maps the paths of an update mask to the fields that they replace.
var keyFields = map[string]fsm.KeyFields{
	"plan": fsm.FieldLimit, "unlimited": fsm.FieldLimit, "limit": fsm.FieldLimit, "burst": fsm.FieldLimit, "weight": fsm.FieldLimit,
	"blocked": fsm.FieldBlock, "blocked_until_ms": fsm.FieldBlock, "expires_at_ms": fsm.FieldExpiry, "note": fsm.FieldNote,
	"billing_day": fsm.FieldBillingDay, "*": fsm.AllKeyFields,
}

// readKeyChange stores all fields of w but its key in c.
func readKeyChange(w *tkcoordv1.KeyChange, c *fsm.KeyChange) (err error) {
	c.BlockFor, c.ExpiresIn = clock.Millis(w.GetBlockForMs()), clock.Millis(w.GetExpiresInMs())
	c.Record, err = KeyRecordFromProto(w.GetRecord())
	if err != nil {
		return err
	}
	r := &c.Record
	for _, f := range []struct {
		field   fsm.KeyFields
		present bool
	}{
		{fsm.FieldLimit, r.Plan != "" || r.Size != policy.Size{}}, {fsm.FieldExpiry, r.ExpiresAt != 0 || c.ExpiresIn != 0},
		{fsm.FieldBlock, r.BlockedUntil != 0 || c.BlockFor != 0}, {fsm.FieldNote, r.Note != ""}, {fsm.FieldBillingDay, r.BillingDay != 0},
	} {
		if f.present {
			c.Fields |= f.field
		}
	}
	paths := w.GetUpdateMask().GetPaths()
	switch {
	case c.BlockFor != 0 && w.GetRecord().GetBlockedUntilMs() != 0:
		return fieldError("block_for_ms", c.BlockFor, "either that or blocked_until_ms")
	case c.ExpiresIn != 0 && r.ExpiresAt != 0:
		return fieldError("expires_in_ms", c.ExpiresIn, "either that or expires_at_ms")
	case w.GetUnset() && (c.Fields != 0 || len(paths) > 0):
		return fieldError("unset", "other fields too", "only the key with it")
	case w.GetUnset():
		c.Fields = fsm.AllKeyFields
	case len(paths) > 0:
		c.Fields, err = fieldsOfMask(paths, c)
	case c.Fields == 0:
		return fieldError("record", "nothing to change", "a field such as limit or plan, an update_mask, or unset")
	}
	return err
}

// fieldsOfMask returns the fields that the paths of a mask select. A duration in c selects its field too.
func fieldsOfMask(paths []string, c *fsm.KeyChange) (fields fsm.KeyFields, _ error) {
	for _, path := range paths {
		if keyFields[path] == 0 {
			return 0, fieldError("update_mask", fmt.Sprintf("%.64q", path), `the name of a field of the record, or "*"`)
		}
		fields |= keyFields[path]
	}
	if c.BlockFor != 0 {
		fields |= fsm.FieldBlock
	}
	if c.ExpiresIn != 0 {
		fields |= fsm.FieldExpiry
	}
	return fields, nil
}

func fieldError(field string, value any, want string) error {
	return &fsm.FieldError{Field: field, Value: fmt.Sprint(value), Want: want}
}

// KeyRecordFromProto converts w, which may be nil.
func KeyRecordFromProto(w *tkcoordv1.KeyRecord) (r fsm.KeyRecord, _ error) {
	if w == nil {
		return r, nil
	}
	isOutOfRange := func(n *int64) bool { return n != nil && (*n < 1 || *n > int64(escrow.MaxCredits)) }
	weight := math.Round(w.GetWeight() * float64(fair.One))
	switch {
	case isOutOfRange(w.Limit):
		return r, fieldError("limit", *w.Limit, fmt.Sprintf("1 to %d; to deny all requests, block the key", escrow.MaxCredits))
	case isOutOfRange(w.Burst):
		return r, fieldError("burst", *w.Burst, fmt.Sprintf("1 to %d", escrow.MaxCredits))
	case w.Weight != nil && (math.IsNaN(weight) || weight < 1 || weight > float64(fair.MaxWeight)):
		return r, fieldError("weight", *w.Weight, fmt.Sprintf("0.001 to %d", fair.MaxWeight/fair.One))
	case w.BillingDay != nil && *w.BillingDay == 0:
		return r, fieldError("billing_day", 0, "1 to 31")
	}
	r = fsm.KeyRecord{
		Size: policy.Size{Limit: w.GetLimit(), Burst: w.GetBurst(), Weight: fair.Weight(weight), Unlimited: w.Unlimited},
		Plan: w.Plan, ExpiresAt: clock.Millis(w.ExpiresAtMs), BlockedUntil: clock.Millis(w.BlockedUntilMs), Note: w.Note,
		BillingDay: int(w.GetBillingDay()),
	}
	if w.Blocked && r.BlockedUntil == 0 {
		r.BlockedUntil = fsm.Forever
	}
	return r, nil
}

// keyRecordToProto converts r, and returns nil if r is zero.
func keyRecordToProto(r *fsm.KeyRecord) *tkcoordv1.KeyRecord {
	if *r == (fsm.KeyRecord{}) {
		return nil
	}
	w := &tkcoordv1.KeyRecord{
		Plan: r.Plan, Unlimited: r.Size.Unlimited, Limit: unlessZero(r.Size.Limit), Burst: unlessZero(r.Size.Burst),
		Weight: unlessZero(weightToFloat(r.Size.Weight)), Blocked: r.BlockedUntil != 0, ExpiresAtMs: int64(r.ExpiresAt), Note: r.Note,
		BillingDay: unlessZero(int32(r.BillingDay)),
	}
	if r.BlockedUntil != fsm.Forever {
		w.BlockedUntilMs = int64(r.BlockedUntil)
	}
	return w
}

func weightToFloat(w fair.Weight) float64 { return float64(w) / float64(fair.One) }

// unlessZero returns the value of an optional field that is absent if v is zero.
func unlessZero[T comparable](v T) *T {
	var zero T
	if v == zero {
		return nil
	}
	return &v
}

var limitSources = [...]tkcoordv1.LimitSource{
	fsm.FromPolicy: tkcoordv1.LimitSource_LIMIT_SOURCE_POLICY, fsm.FromPattern: tkcoordv1.LimitSource_LIMIT_SOURCE_PATTERN,
	fsm.FromRequest: tkcoordv1.LimitSource_LIMIT_SOURCE_REQUEST, fsm.FromRecord: tkcoordv1.LimitSource_LIMIT_SOURCE_RECORD,
}

// listedStatusToProto converts s for the time now, without its holders and the explanation.
func listedStatusToProto(policyName string, s *fsm.KeyStatus, now clock.Millis) *tkcoordv1.KeyStatus {
	decision := DecisionToProto(&s.Decision)
	w := &tkcoordv1.KeyStatus{
		Allowed: decision.Allowed, Reason: decision.Reason, RetryAfterMs: decision.TrueRetryAfterMs(), Unenforced: s.InShadow,
		Policy: policyName, Key: strings.ToValidUTF8(s.Key, "\uFFFD"), Record: keyRecordToProto(&s.Record), Unlimited: s.Unlimited,
		Weight: weightToFloat(s.Weight), Source: limitSources[s.Source], Plan: s.Plan, Pattern: s.Pattern,
		Used: int64(s.Used), Leased: int64(s.Leased), Withheld: int64(s.Withheld), ToppedUp: int64(s.ToppedUp),
		Forgiven: int64(s.Forgiven), Reserved: int64(s.Reserved),
		ResetAtMs: int64(s.ResetAt), NowMs: int64(now), InFlight: s.InFlight, Waiting: s.Waiting, Window: s.Window, Known: s.IsKnown(),
	}
	if s.BlockedUntil != fsm.Forever {
		w.BlockedUntilMs = int64(s.BlockedUntil)
	}
	switch h := s.Home; {
	case h.IsHere: // Only the node knows the name; see NameOwnRegion.
		w.Home = &tkcoordv1.KeyHome{}
	case h.Region != "":
		w.Home = &tkcoordv1.KeyHome{Region: h.Region, UsageAgeMs: int64(max(1, now-h.ReportedAt)), LacksChange: h.LacksChange}
	}
	if !s.Unlimited {
		w.Limit, w.Burst, w.Remaining = int64(s.Limit), int64(s.Burst), int64(s.Remaining)
	}
	for i := range s.Windows {
		w.Windows = append(w.Windows, listedStatusToProto(policyName+policy.WindowSeparator+s.Windows[i].Window, &s.Windows[i], now))
	}
	return w
}

// KeyStatusToProto converts the result of Keys.Describe for the time now.
func KeyStatusToProto(policyName string, s *fsm.KeyStatus, now clock.Millis) *tkcoordv1.KeyStatus {
	w := listedStatusToProto(policyName, s, now)
	addDetails(w, s)
	return w
}

// NameOwnRegion completes a result of KeyStatusToProto if the cluster that has made it, which has the given name, is the key's home.
func NameOwnRegion(s *tkcoordv1.KeyStatus, name string) {
	if s.Home != nil {
		s.Home.Region = cmp.Or(s.Home.Region, name)
	}
	for _, w := range s.Windows {
		NameOwnRegion(w, name)
	}
}

// addDetails adds the holders and the explanation of s to w, its converted form.
func addDetails(w *tkcoordv1.KeyStatus, s *fsm.KeyStatus) {
	for _, h := range s.Holders {
		w.Holders = append(w.Holders, &tkcoordv1.KeyHolder{Name: h.Name, Region: h.IsRegion, Used: int64(h.Used), Leased: int64(h.Leased)})
	}
	for i := range s.Windows {
		addDetails(w.Windows[i], &s.Windows[i])
	}
	w.OmittedHolders, w.Explanation = int64(s.OmittedHolders), explainKey(w, s.HasOverdraft)
}

const (
	// defaultKeyPage is the size of a page if the request gives none.
	defaultKeyPage = 1000
	// maxKeyPageBytes is the encoded size at which a page ends.
	maxKeyPageBytes = 1 << 20
)

// KeyQueryFromProto converts a request for a page of keys.
func KeyQueryFromProto(req *tkcoordv1.ListKeysRequest) (fsm.KeyQuery, error) {
	q := fsm.KeyQuery{Policy: req.Policy, Prefix: req.Prefix, Plan: req.Plan, MaxKeys: int(cmp.Or(req.PageSize, defaultKeyPage))}
	switch req.Selection {
	case tkcoordv1.KeySelection_KEY_SELECTION_UNSPECIFIED:
		q.Selection = fsm.KeysWithRecords
	case tkcoordv1.KeySelection_KEY_SELECTION_ALL:
		q.Selection = fsm.AllKeys
	case tkcoordv1.KeySelection_KEY_SELECTION_NEAREST_LIMIT:
		q.Selection = fsm.KeysNearestLimit
	default:
		return q, fieldError("selection", req.Selection, "a value of KeySelection")
	}
	if req.PageToken != "" && !readPageToken(req.PageToken, &q) {
		return q, fieldError("page_token", fmt.Sprintf("%.64q", req.PageToken), "the next_page_token of the previous page")
	}
	return q, nil
}

// pageTokenAfter returns the token of the page that follows the key last.
func pageTokenAfter(last *fsm.KeyStatus) string {
	rank, _ := binary.Append(nil, binary.BigEndian, last.Rank) // A KeyRank has a fixed size.
	return base64.RawURLEncoding.EncodeToString(append(rank, last.Key+"\x00"...))
}

// readPageToken stores the position of a token in q, and reports whether the token is valid for q.Selection.
func readPageToken(token string, q *fsm.KeyQuery) bool {
	b, err := base64.RawURLEncoding.DecodeString(token)
	if err != nil {
		return false
	}
	n, err := binary.Decode(b, binary.BigEndian, &q.FromRank)
	q.From = string(b[n:])
	return err == nil && strings.HasSuffix(q.From, "\x00") && (q.FromRank.Of != 0) == (q.Selection == fsm.KeysNearestLimit)
}

// ListKeysResponse converts the result of View.ListKeys for the time now. It shortens a page that is too
// large.
func ListKeysResponse(req *tkcoordv1.ListKeysRequest, page []fsm.KeyStatus, more bool, now clock.Millis) *tkcoordv1.ListKeysResponse {
	res, size := &tkcoordv1.ListKeysResponse{}, 0
	for i := 0; i < len(page) && size < maxKeyPageBytes; i++ {
		w := listedKeyToProto(req, &page[i], now)
		res.Keys, size = append(res.Keys, w), size+proto.Size(w)
	}
	if more || len(res.Keys) < len(page) {
		res.NextPageToken = pageTokenAfter(&page[len(res.Keys)-1])
	}
	return res
}

func listedKeyToProto(req *tkcoordv1.ListKeysRequest, s *fsm.KeyStatus, now clock.Millis) *tkcoordv1.KeyStatus {
	if req.OmitUsage {
		return &tkcoordv1.KeyStatus{Key: strings.ToValidUTF8(s.Key, "\uFFFD"), Record: keyRecordToProto(&s.Record)}
	}
	return listedStatusToProto(req.Policy, s, now)
}
