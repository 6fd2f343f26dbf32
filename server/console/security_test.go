package console_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
)

func TestSessions(t *testing.T) {
	run(t, 3, func(b browser) {
		signIn := func(token, next string) page {
			return b.post("/console/sign-in", url.Values{"token": {token}, "next": {next}})
		}
		next := b.get(annsPage).want(401, "Sign in", "!Cluster").find(`"next" value="([^"]*)"`)
		signIn("a-wrong-token", next).want(401, "does not know that token")
		signIn("token-of-the-client", next).want(401, "reader, support or operator")
		signIn("token-of-the-reader", "//evil.example/").want(200, "Healthy nodes", "State", "of 4 GiB")
		landed := signIn("token-of-the-reader", next).want(200, "0 of 10")
		cookie := must(http.ParseSetCookie(landed.Request.Response.Header.Get("Set-Cookie")))
		if !cookie.HttpOnly || cookie.SameSite != http.SameSiteLaxMode || strings.Contains(cookie.Value, "token-of") {
			t.Errorf("the cookie is %v", cookie)
		}
		b.get("/v1/status").want(401)

		copied := b.with("Cookie: " + cookie.Name + "=" + cookie.Value)
		for _, n := range b.cluster.Nodes {
			copied.url = n.APIURL()
			copied.get("/").want(200, "board")
		}
		b.post("/console/sign-out", nil).want(401, "Sign in")
		b.cluster.Nodes[0].RestartFromSnapshot()
		for _, n := range b.cluster.Nodes {
			copied.url = n.APIURL()
			copied.get("/").want(401, "Sign in")
		}
		b.with("Cookie: " + cookie.Name + "=AAAA" + cookie.Value).get("/").want(401)
		b.with("Authorization: Bearer token-of-the-reader").get("/").want(200, "board", "!Sign out")
		b.with("Authorization: Bearer token-of-the-client").get("/").want(403, "This needs the role reader, support or operator")

		signIn("token-of-the-reader", next).want(200, "0 of 10")
		copied.get("/").want(401, "Sign in")
		for _, n := range b.cluster.Nodes {
			if n.APIURL() != b.url {
				n.Kill()
			}
		}
		b.post("/console/sign-out", nil).want(503, "You are still signed in")
	})
}

func TestChangeOfAnAddressWarns(t *testing.T) {
	run(t, 1, func(b browser) {
		b.as("operator").get("/console/change?kind=block&key=2001:db8::5").want(200, "2001:db8::/64 with the key 2001:db8::")
	})
}

func TestOtherSites(t *testing.T) {
	run(t, 1, func(b browser) {
		b.api(3, "/v1/check", checkAnn)
		ops := b.as("operator")
		reset := ops.get(annsPage).submit("reset", nil)
		for _, headers := range [][]string{
			{"Origin: http://evil.example"}, {"Origin: null"}, {"Origin: "}, {"Origin: " + b.url + "0"},
			{"Sec-Fetch-Site: cross-site"}, {"Sec-Fetch-Site: same-site"},
		} {
			reset.browser = ops.with(headers...)
			reset.confirm().want(403, "another site")
			b.with(headers...).post("/console/sign-in", url.Values{"token": {"token-of-the-reader"}}).want(403)
		}
		foreign := ops.with("Sec-Fetch-Site: cross-site", "Sec-Fetch-Mode: navigate")
		foreign.with("Sec-Fetch-Dest: iframe").get(annsPage).want(403)
		foreign.with("Sec-Fetch-Mode: no-cors", "Sec-Fetch-Dest: script").get(annsPage).want(403)
		linked := foreign.with("Sec-Fetch-Dest: document").get(annsPage).want(200, "3 of 10")
		for _, want := range []string{"default-src 'none'", "frame-ancestors 'none'", "form-action 'self'"} {
			if got := linked.Header.Get("Content-Security-Policy"); !strings.Contains(got, want) || strings.Contains(got, "unsafe") {
				t.Errorf("the Content-Security-Policy is %q, want %q", got, want)
			}
		}
	})
}

// Each key can be reached by its link, is shown as it is, and is the one that a change affects.
func TestHostileNames(t *testing.T) {
	run(t, 1, func(b browser) {
		const policy = "../<b>'&"
		ops := b.as("operator")
		policyPage := ops.get("/console/policies?search=%3Cb").find(`href="(/console/policy\?[^"]*)"`)
		for key, shown := range map[string]string{
			`"><script>alert(1)</script>`: `"><script>alert(1)</script>`, "..": "..", "a/../b?c=d&e#f+%2F": "a/../b?c=d&e#f+%2F",
			"admin\u202egnp.exe": `admin\u202egnp.exe`, "a\nb\x00\r": `a\nb\x00\r`, strings.Repeat("long", 100): "longlong",
		} {
			b.api(2, "/v1/check", fmt.Sprintf(`{"policy": %q, "key": %s}`, policy, must(json.Marshal(key))))
			listed := ops.get(policyPage).want(200, policy, shown)
			keyPage := ops.get(listed.find(`(?s)nearest to their limit.*?href="(/console/key[^"]*)"`)).want(200, shown, "2 of 2")
			reset := keyPage.submit("reset", nil).want(200, shown)
			for _, p := range []page{listed, keyPage, reset, reset.confirm().want(200, "Usage 0 of"), ops.get("/console/audit").want(200)} {
				if strings.Contains(p.source, "<script>") || strings.Contains(p.source, policy) ||
					strings.ContainsAny(p.source, "\u202e\x00") {
					t.Errorf("%s has the key %q or its policy unescaped", p.Request.URL, key)
				}
			}
		}
		ops.get("/console/key?policy=api&key=%FF").want(422, `\xff`, "not valid UTF-8")
		ops.get("/console/policy?name=%FF").want(422)
		ops.get("/console/policies?search=%zz").want(400)
	})
}

// Each page passes admission control, also one that needs no call. Here the gate has too little memory for any page.
func TestPagesAreAdmitted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		small := testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Limits.RequestBytes = 32 << 10 })
		b := newBrowser(t, testcluster.NewCluster(t, policies, small))
		b.api(1, "/v1/check", checkAnn)
		for _, path := range []string{"/console/nothing", "/", annsPage} {
			if p := b.get(path); p.StatusCode != http.StatusTooManyRequests || strings.Contains(p.source, "<html") {
				t.Errorf("%s has the status %d and the body %.100q", path, p.StatusCode, p.source)
			}
		}
	})
}
