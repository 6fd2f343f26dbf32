package wire

import (
	"cmp"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm"
)

func fieldError(field string, value any, want string) error {
	return &fsm.FieldError{Field: field, Value: fmt.Sprint(value), Want: want}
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
		Weight: weightToFloat(s.Weight), Source: limitSources[s.Source], Plan: s.Plan, Pattern: s.Pattern, Prepaid: s.Prepaid,
		Used: int64(s.Used), Assumed: int64(s.Assumed), Released: int64(s.Released), Leased: int64(s.Leased), ToppedUp: int64(s.ToppedUp),
		Forgiven: int64(s.Forgiven), Reserved: int64(s.Reserved), Then: s.Then, Balance: int64(s.Balance), Drawn: int64(s.Drawn),
		ResetAtMs: int64(s.ResetAt), NowMs: int64(now), InFlight: s.InFlight, Waiting: s.Waiting, Window: s.Window, Known: s.IsKnown(),
		PausedUntilMs: int64(s.PausedUntil), PlansFrom: s.PlansFrom, SharedRecord: keyRecordToProto(&s.SharedRecord),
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
	w.Previous, w.BeforePrevious = periodToProto(&s.Previous), periodToProto(&s.BeforePrevious)
	if !s.Unlimited {
		w.Limit, w.Burst, w.Remaining = int64(s.Limit), int64(s.Burst), int64(s.Remaining)
	}
	for i := range s.Windows {
		w.Windows = append(w.Windows, listedStatusToProto(policyName, &s.Windows[i], now))
	}
	return w
}

// periodToProto converts p, and returns nil if it is zero.
func periodToProto(p *fsm.PreviousPeriod) *tkcoordv1.PreviousPeriod {
	if *p == (fsm.PreviousPeriod{}) {
		return nil
	}
	return &tkcoordv1.PreviousPeriod{
		StartMs: int64(p.Start), EndMs: int64(p.End), Used: int64(p.Used), Assumed: int64(p.Assumed), Unreported: int64(p.Unreported),
		Drawn: int64(p.Drawn), Reserved: int64(p.Reserved), ToppedUp: int64(p.ToppedUp), Forgiven: int64(p.Forgiven),
		AwaitsHome: p.AwaitsHome,
	}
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
		w.Holders = append(w.Holders, &tkcoordv1.KeyHolder{
			Name: h.Name, Region: h.IsRegion, Used: int64(h.Used), Assumed: int64(h.Assumed), Leased: int64(h.Leased),
		})
	}
	for i := range s.Windows {
		addDetails(w.Windows[i], &s.Windows[i])
	}
	w.OmittedHolders, w.Explanation = int64(s.OmittedHolders), explainKey(w, s.HasOverdraft)+explainCrowding(s)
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
	case tkcoordv1.KeySelection_KEY_SELECTION_PREVIOUS:
		q.Selection = fsm.KeysWithPrevious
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
		return &tkcoordv1.KeyStatus{
			Key: strings.ToValidUTF8(s.Key, "\uFFFD"), Record: keyRecordToProto(&s.Record),
			PlansFrom: s.PlansFrom, SharedRecord: keyRecordToProto(&s.SharedRecord),
		}
	}
	return listedStatusToProto(req.Policy, s, now)
}
