package console

import (
	"cmp"
	"crypto/aes"
	"crypto/cipher"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"net/http"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// A browser presents a client certificate by itself, but not a token. The user therefore enters the token
// once, and a cookie carries it. The cookie is encrypted and expires, because browsers also send it to the
// other ports of the same host. The token is checked anew for each call. The cookie also has the
// caller's service.Services.SessionEpoch, so that signing out makes all copies of it useless at all nodes.

const sessionLength = 12 * time.Hour

// signedIn returns an action that calls page if the caller has a role, or needs none.
func signedIn(page func(*visit)) func(*visit) {
	return func(v *visit) {
		req := v.identifyUser()
		if req == nil {
			return
		}
		defer req.End()
		if isAnonymous := req.Caller().Via == ""; isAnonymous && !v.console.cfg.Guard.ServesAnonymous() {
			v.showSignIn(v.r.URL.RequestURI(), "")
			return
		}
		v.req = req
		page(v)
	}
}

// identifyUser is like identify, with the token of the request's session if that has not ended.
func (v *visit) identifyUser() *guard.HTTPRequest {
	if s, ok := v.findSession(); ok {
		req := v.identify("Bearer " + s.token)
		if req == nil {
			return nil
		}
		if caller := req.Caller(); caller.Via == incoming.ByToken && v.console.cfg.Services.SessionEpoch(&caller) == s.epoch {
			v.hasSession = true
			return req
		}
		req.End()
	}
	return v.identify(v.r.Header.Get("Authorization")) // A proxy may have signed the user in.
}

// identify returns a request that names the caller, who need not have a role. If the caller is being shed or its
// connection is no longer valid, identify answers and returns nil.
func (v *visit) identify(authorization string) *guard.HTTPRequest {
	req, err := v.begin(authorization, grpc_health_v1.Health_Check_FullMethodName) // Every caller may call this method.
	if err != nil {
		v.refuse(err)
	}
	return req
}

func (v *visit) begin(authorization, method string) (*guard.HTTPRequest, error) {
	return v.console.cfg.Guard.BeginHTTP(v.r.Context(), v.conn, guard.HTTPHeaders{Authorization: authorization}, method)
}

// showSignIn shows the form for a token. next is the page to show afterwards.
func (v *visit) showSignIn(next, problem string) {
	v.w.Header().Set("WWW-Authenticate", `Bearer realm="tkcoord"`)
	v.render(http.StatusUnauthorized, "sign-in", frame{Title: "Sign in"}, struct{ Next, Problem string }{next, problem})
}

func signIn(v *visit) {
	token, next := strings.TrimSpace(v.r.PostForm.Get("token")), v.r.PostForm.Get("next")
	if !strings.HasPrefix(next, "/console/") || strings.Contains(next, "..") { // Never lead to another site.
		next = "/"
	}
	// A refusal is recorded like that of any call.
	req, err := v.begin("Bearer "+token, tkcoordv1.Admin_ListPolicies_FullMethodName)
	switch status.Code(err) {
	case codes.OK:
		s := session{token, v.console.cfg.Services.SessionEpoch(new(req.Caller()))}
		req.End()
		v.setSession(v.console.sealSession(s, v.node.ClockMs), 0)
		v.redirect(next)
	case codes.Unauthenticated:
		v.showSignIn(next, "This cluster does not know that token.")
	case codes.PermissionDenied:
		v.showSignIn(next, "The console needs a token with the role reader, support or operator.")
	default:
		v.showFailure(failureOf(err))
	}
}

// signOut ends all sessions of the caller. If the cluster cannot record that, the browser keeps its cookie, so that the user can
// try again.
func signOut(v *visit) {
	req := v.identifyUser()
	if req == nil {
		return
	}
	caller := req.Caller()
	req.End()
	if v.hasSession {
		if err := v.console.cfg.Services.SignOut(v.r.Context(), &caller); err != nil {
			v.showError(http.StatusServiceUnavailable, "You are still signed in", failureOf(err).Text+" Reload this page to try again.")
			return
		}
	}
	v.setSession("", -1)
	v.redirect("/")
}

// cookieName differs between clusters, which may share a host.
func (v *visit) cookieName() string {
	return "tkcoord-" + base64.RawURLEncoding.EncodeToString([]byte(v.node.Cluster))
}

// setSession sets the cookie. maxAge is 0 to keep it until the browser is closed, or -1 to delete it.
func (v *visit) setSession(value string, maxAge int) {
	http.SetCookie(v.w, &http.Cookie{
		Name: v.cookieName(), Value: value, Path: "/", MaxAge: maxAge, HttpOnly: true,
		SameSite: http.SameSiteLaxMode,                                    // Links from other sites must work.
		Secure:   strings.HasPrefix(v.r.Header.Get("Origin"), "https://"), // A proxy may have terminated TLS.
	})
}

// A session is the content of a cookie.
type session struct {
	token string
	epoch [2]uint64
}

// findSession returns the session in the request's cookie. ok is false if there is no valid cookie.
func (v *visit) findSession() (_ session, ok bool) {
	cookie, err := v.r.Cookie(v.cookieName())
	if err != nil {
		return session{}, false
	}
	return v.console.openSession(cookie.Value, v.node.ClockMs)
}

// sealSession returns the value of the cookie for a session that begins at nowMs.
func (c *Console) sealSession(s session, nowMs int64) string {
	var plain []byte
	for _, n := range [...]uint64{uint64(nowMs + sessionLength.Milliseconds()), s.epoch[0], s.epoch[1]} {
		plain = binary.BigEndian.AppendUint64(plain, n)
	}
	return base64.RawURLEncoding.EncodeToString(c.sessionCipher().Seal(nil, nil, append(plain, s.token...), nil))
}

// openSession returns the session in the value of a cookie. ok is false if the value is forged or has expired.
func (c *Console) openSession(value string, nowMs int64) (_ session, ok bool) {
	sealed, err := base64.RawURLEncoding.DecodeString(value)
	if err != nil {
		return session{}, false
	}
	plain, err := c.sessionCipher().Open(nil, nil, sealed, nil)
	if err != nil || len(plain) < 24 {
		return session{}, false
	}
	if expiresAtMs := int64(binary.BigEndian.Uint64(plain)); expiresAtMs <= nowMs {
		return session{}, false
	}
	return session{string(plain[24:]), [2]uint64{binary.BigEndian.Uint64(plain[8:]), binary.BigEndian.Uint64(plain[16:])}}, true
}

func (c *Console) sessionCipher() cipher.AEAD {
	var shared string
	if c.cfg.SessionSecret != nil {
		shared = c.cfg.SessionSecret()
	}
	key := sha256.Sum256([]byte("tkcoord console session\x00" + cmp.Or(shared, c.ownSecret)))
	block, _ := aes.NewCipher(key[:])              // The key has a valid length.
	aead, _ := cipher.NewGCMWithRandomNonce(block) // The block cipher is AES.
	return aead
}
