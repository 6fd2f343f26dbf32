package httpapi_test

import (
	"net/http"
	"strconv"
	"strings"
	"testing"
)

func TestInvalidParameters(t *testing.T) {
	run(t, func(c client) {
		for path, detail := range map[string]string{
			"/v1/keys":                                  "query.policy: required query parameter is missing",
			"/v1/keys?policy=api&size=1":                "query.size: unknown query parameter",
			"/v1/keys?policy=api&page_size=0":           "query.page_size: expected number >= 1",
			"/v1/keys?policy=api&page_size=4294967297":  "query.page_size: invalid integer",
			"/v1/keys?policy=api&no_plan=yes":           "query.no_plan: invalid boolean",
			"/v1/keys?policy=api&no_plan=true&plan=pro": "query.no_plan: expected either plan or no_plan",
			"/v1/key?policy=": "query.policy: required query parameter is missing; " +
				"query.key: required query parameter is missing",
		} {
			c.get(path).want(422, "detail="+strconv.Quote(detail))
		}
		c.with("Idempotency-Key: "+strings.Repeat("x", 65)).post("/v1/check", checkAnn).
			want(422, `detail="header.Idempotency-Key: expected length <= 64"`)
		c.do(http.MethodDelete, "/v1/policies?name=api&dry_run=", "").want(400)
		c.wantRemaining("ann", 10)
	})
}
