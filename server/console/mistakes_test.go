package console_test

import (
	"net/http"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// Each mistake appears once, whichever node it has reached.
func TestOverviewShowsMistakesOfApplications(t *testing.T) {
	const (
		typo  = `{"policy": "apii", "key": "ann"}`
		batch = `{"sequence": "000102030405060708090a0b0c0d0e0f", "number": 1, "nonce": 1, "checks": [{"policy": "api", "key": ""}]}`
		json  = "Content-Type: application/json"
	)
	for name, tt := range map[string]struct {
		role, header, path, body string
		want                     []string
	}{
		"policy":       {"client", json, "/v1/check", typo, []string{"from shop", `3 × POST /v1/check. Unknown policy "apii"`}},
		"content type": {"client", "Content-Type: text/plain", "/v1/check", typo, []string{"3 × POST /v1/check", "want application/json"}},
		"batch":        {"client", json, "/v1/checks", batch, []string{"3 × POST /v1/checks", "not empty"}},
		"path":         {"client", json, "/v1/chek/secret", typo, []string{`"/v1/chek" is not an endpoint`, "!secret"}},
		"proxy":        {"client", "X-Forwarded-For: 192.0.2.1", "/v1/auth/apii/ip", "", []string{"3 × GET /v1/auth/", `"apii"`}},
		"billing":      {"support", json, "/v1/keys/set", `{"policy": "api", "key": "a", "plan": "gold"}`, []string{"helpdesk", "gold"}},
		"token":        {"typo", json, "/v1/check", typo, []string{"calls from an anonymous caller", "the token is not known"}},
		"operator":     {"operator", json, "/v1/keys/set", `{"policy": "apii", "key": "a", "limit": 1}`, []string{"!Failed calls"}},
		"stranger":     {"typo", json, "/v1/chek", typo, []string{"!Failed calls"}},
		"web page":     {"client", "Sec-Fetch-Site: cross-site", "/v1/chek", typo, []string{"!Failed calls"}},
		"denial":       {"client", json, "/v1/check", `{"policy": "api", "key": "ann", "cost": 9999}`, []string{"!Failed calls"}},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, 3, func(b browser) {
				for _, node := range b.cluster.Nodes {
					app := b.with("Authorization: Bearer token-of-the-"+tt.role, tt.header)
					app.url = node.APIURL()
					app.do(http.MethodPost, tt.path, tt.body)
				}
				b.as("reader").get("/").want(200, tt.want...)
			})
		})
	}
}

// A follower forwards the calls that it cannot answer, and each call must still count once.
func TestOverviewShowsMistakesOverGRPC(t *testing.T) {
	run(t, 3, func(b browser) {
		ctx := metadata.AppendToOutgoingContext(b.t.Context(), "authorization", "Bearer token-of-the-operator")
		for _, node := range b.cluster.Nodes {
			_, checkErr := throttlekitv1.NewRateLimiterClient(node.Conn()).Check(ctx, &throttlekitv1.CheckRequest{Policy: "apii"})
			_, acquireErr := tkcoordv1.NewEdgeClient(node.Conn()).Acquire(ctx, &tkcoordv1.AcquireRequest{Policy: "api", N: 1, TtlMs: 5000})
			if checkErr == nil || acquireErr == nil {
				b.t.Errorf("got %v and %v, want two errors", checkErr, acquireErr)
			}
		}
		b.as("reader").get("/").want(200, "3 × /throttlekit.v1.RateLimiter/Check", "3 × /tkcoord.v1.Edge/Acquire")
	})
}

func TestStrangersHideNoMistake(t *testing.T) {
	run(t, 1, func(b browser) {
		b.with("Authorization: Bearer token-of-the-client").do(http.MethodPost, "/v1/check", "{}")
		for _, path := range []string{"check", "debit", "permits/acquire", "permits/release", "check/undo"} {
			for _, token := range []string{"", "", "Bearer typo", "Bearer typo"} {
				b.with("Authorization: "+token).do(http.MethodPost, "/v1/"+path, "{}")
			}
		}
		b.as("reader").get("/").want(200, "Failed calls from shop", "Failed calls from an anonymous caller")
	})
}

func TestCorrectedMistakeLeavesTheOverview(t *testing.T) {
	run(t, 1, func(b browser) {
		b.with("Authorization: Bearer token-of-the-client").do(http.MethodPost, "/v1/check", "{}")
		time.Sleep(9 * time.Minute)
		b.as("reader").get("/").want(200, "Failed calls from shop")
		time.Sleep(2 * time.Minute)
		b.as("reader").get("/").want(200, "!Failed calls")
	})
}
