package console

import (
	"context"
	"crypto/rand"
	"embed"
	"io/fs"
	"log/slog"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/service"
)

//go:embed templates assets
var embedded embed.FS

// files has the templates and the assets.
var files fs.FS = embedded

// contentSecurityPolicy allows a page to load only the node's own script, style sheet and icon.
const contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"form-action 'self'; base-uri 'none'; frame-ancestors 'none'"

const (
	// pageTimeout bounds all calls for one page together.
	pageTimeout = 8 * time.Second
	// maxFormBytes bounds the body of a form, which is read before the caller is known.
	maxFormBytes = 4 << 10
)

// Config configures a Console. All fields but SessionSecret are required.
type Config struct {
	// Guard authorizes and admits the calls for a page, and Services executes them.
	Guard    *guard.Guard
	Services *service.Services
	// Node describes the node at this moment.
	Node func() Node
	// SessionSecret returns a secret that all nodes share, so that each accepts the sessions of the others.
	// If it is nil or returns "", a session is valid only until this node restarts.
	SessionSecret func() string
	Log           *slog.Logger
}

// Node is what every user of the console may know about the node that serves it.
type Node struct {
	Name, Cluster string
	HasLeader     bool
	// IsStandalone is true if the node is a whole deployment, whose pages show neither regions nor Raft.
	IsStandalone bool
	// ClockMs is the node's estimate of the cluster clock, in Unix ms.
	ClockMs int64
}

// A Console serves the pages of one node. It is safe for concurrent use.
type Console struct {
	cfg Config
	// ownSecret takes the place of an empty Config.SessionSecret.
	ownSecret string
}

// New returns a console.
func New(cfg Config) *Console { return &Console{cfg: cfg, ownSecret: rand.Text()} }

// A Handler serves a request that has arrived on conn.
type Handler func(w http.ResponseWriter, r *http.Request, conn *guard.HTTPConn)

// Routes returns the handlers by their patterns for an http.ServeMux. They use only the path / and the paths
// below /console. The caller must protect them against DNS rebinding.
func (c *Console) Routes() map[string]Handler {
	toOverview := func(v *visit) { v.redirect("/") }
	actions := map[string]func(*visit){
		"GET /{$}":                 signedIn(showOverview),
		"GET /console":             toOverview,
		"GET /console/policies":    signedIn(showPolicies),
		"GET /console/policy":      signedIn(showPolicy),
		"GET /console/key":         signedIn(showCustomer),
		"GET /console/change":      signedIn(showChange),
		"POST /console/change":     signedIn(submitChange),
		"GET /console/regions":     signedIn(showRegions),
		"GET /console/history":     signedIn(showHistory),
		"GET /console/audit":       signedIn(showAudit),
		"POST /console/sign-in":    signIn,
		"POST /console/sign-out":   signOut,
		"GET /console/assets/{of}": serveAsset,
		"/console/":                showNotFound,
	}
	routes := make(map[string]Handler, len(actions))
	for pattern, action := range actions {
		routes[pattern] = func(w http.ResponseWriter, r *http.Request, conn *guard.HTTPConn) { c.serve(w, r, conn, action) }
	}
	return routes
}

func (c *Console) serve(w http.ResponseWriter, r *http.Request, conn *guard.HTTPConn, action func(*visit)) {
	h := w.Header()
	h.Set("Content-Security-Policy", contentSecurityPolicy)
	h.Set("X-Frame-Options", "DENY")
	h.Set("Cross-Origin-Opener-Policy", "same-origin")
	h.Set("Cross-Origin-Resource-Policy", "same-origin")
	h.Set("Referrer-Policy", "same-origin") // URLs contain keys.
	if conn.LacksRole() {
		http.Error(w, "The console needs a certificate with the role reader, support or operator.", http.StatusForbidden)
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), pageTimeout)
	defer cancel()
	r = r.WithContext(ctx)
	r.Body = http.MaxBytesReader(w, r.Body, maxFormBytes)
	v := &visit{console: c, services: c.cfg.Services, w: w, r: r, conn: conn, node: c.cfg.Node()}
	if !isFromConsoleOrUser(r) {
		v.showError(http.StatusForbidden, "Request refused", "This request came from another site, so nothing was shown or changed.")
		return
	}
	if err := r.ParseForm(); err != nil {
		v.showError(http.StatusBadRequest, "Invalid request", "The address or the form is malformed or too long.")
		return
	}
	action(v)
}

// isFromConsoleOrUser reports whether r is safe from cross-site request forgery. Another site may link to a
// page, but may neither embed one nor submit a form. Browsers send Sec-Fetch-Site to loopback and over TLS,
// and Origin with every POST. A page can forge neither.
func isFromConsoleOrUser(r *http.Request) bool {
	site := r.Header.Get("Sec-Fetch-Site")
	if r.Method == http.MethodGet || r.Method == http.MethodHead {
		isLink := r.Header.Get("Sec-Fetch-Mode") == "navigate" && r.Header.Get("Sec-Fetch-Dest") == "document"
		// The site is "none" if the user has entered the URL.
		isFromOtherSite := !slices.Contains([]string{"", "none", "same-origin"}, site)
		return !isFromOtherSite || isLink
	}
	if site != "" {
		return site == "same-origin"
	}
	origin, err := url.Parse(r.Header.Get("Origin"))
	hasHost := err == nil && origin.Host != "" // An absent origin must not match a request without a host.
	return hasHost && origin.Host == r.Host
}

func serveAsset(v *visit) {
	name := v.r.PathValue("of")
	mediaType := map[string]string{
		"console.css": "text/css; charset=utf-8", "console.js": "text/javascript; charset=utf-8", "icon.svg": "image/svg+xml",
	}[name]
	if mediaType == "" {
		showNotFound(v)
		return
	}
	v.w.Header().Set("Content-Type", mediaType)
	http.ServeFileFS(v.w, v.r, files, "assets/"+name)
}

func showNotFound(v *visit) {
	v.showError(http.StatusNotFound, "Page not found", "The console has no page at this address.")
}
