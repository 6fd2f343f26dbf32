package wire

import (
	"cmp"
	"encoding/base64"
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
)

// TopUpQueryFromProto converts a request for a page of top-ups.
func TopUpQueryFromProto(req *tkcoordv1.ListTopUpsRequest) (fsm.TopUpQuery, error) {
	after, err := base64.RawURLEncoding.DecodeString(req.PageToken)
	q := fsm.TopUpQuery{
		Policy: req.Policy, Reference: req.Reference, After: string(after), PageSize: int(cmp.Or(req.PageSize, defaultKeyPage)),
	}
	if req.PageToken != "" && (err != nil || !strings.Contains(q.After, "\x00")) {
		return q, fieldError("page_token", fmt.Sprintf("%.64q", req.PageToken), "the next_page_token of the previous page")
	}
	if req.Key != nil {
		q.Key = new(escrow.StoredKey(*req.Key, req.Shortened))
	}
	return q, nil
}

// ListTopUpsResponse converts the result of View.ListTopUps. It shortens a page that is too large.
func ListTopUpsResponse(page []fsm.TopUpStatus, more bool) *tkcoordv1.ListTopUpsResponse {
	res, size := &tkcoordv1.ListTopUpsResponse{}, 0
	for i := 0; i < len(page) && size < maxKeyPageBytes; i++ {
		s := &page[i]
		w := &tkcoordv1.TopUp{
			Key: strings.ToValidUTF8(s.Key, "\uFFFD"), Reference: s.Reference, Window: s.Window, Amount: int64(s.Amount),
			CreatedAtMs: int64(s.CreatedAt), RevokedAtMs: int64(s.RevokedAt), RememberedUntilMs: int64(s.RememberedUntil),
			WindowEnded: s.WindowEnded,
		}
		res.TopUps, size = append(res.TopUps, w), size+proto.Size(w)
	}
	if more || len(res.TopUps) < len(page) {
		res.NextPageToken = base64.RawURLEncoding.EncodeToString([]byte(page[len(res.TopUps)-1].Position()))
	}
	return res
}
