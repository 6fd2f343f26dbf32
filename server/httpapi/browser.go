package httpapi

import (
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
)

// A browser reaches ports that the author of a web page cannot, such as those on loopback, and it presents
// its user's client certificate by itself. The checks in this file keep a page from using either. The API
// also grants no CORS preflight, so a page on another origin can neither set headers nor read a response.

// checkOrigin refuses a request that a web page has caused. Browsers send Origin with every request
// that can change something, and Sec-Fetch-Site with every request to loopback or over TLS. A page
// can remove neither.
func checkOrigin(r *http.Request) *Problem {
	// The site is "none" if the user has entered the URL.
	isFromOtherSite := !slices.Contains([]string{"", "none", "same-origin"}, r.Header.Get("Sec-Fetch-Site"))
	if !isFromOtherSite && !hasForeignOrigin(r) {
		return nil
	}
	return newProblem(http.StatusForbidden, "web pages may not call this API: call it from a server, without Origin and Sec-Fetch-Site")
}

// hasForeignOrigin reports whether r has an Origin that may belong to somebody else's page.
//
// The pages of the console never call the API, so a browser that reports the node's own origin is a
// victim of DNS rebinding, unless that origin is one that no public DNS server can provide.
func hasForeignOrigin(r *http.Request) bool {
	origins := r.Header.Values("Origin")
	if len(origins) != 1 {
		return len(origins) > 1
	}
	isOwn := origins[0] == "http://"+r.Host || origins[0] == "https://"+r.Host
	return !isOwn || !isPrivateHost(hostOf(r))
}

// checkHost refuses a request that may be the result of DNS rebinding, in which a page's own DNS name is
// made to resolve to the node. The page then has the node's origin, and could read keys and set any header.
// That matters only if the node serves callers without credentials.
func (s *Server) checkHost(r *http.Request) *Problem {
	if !s.cfg.Guard.ServesAnonymous() {
		return nil
	}
	host := hostOf(r)
	if isPrivateHost(host) || slices.ContainsFunc(s.cfg.Hosts, func(h string) bool { return strings.EqualFold(h, host) }) {
		return nil
	}
	return newProblem(http.StatusForbidden, fmt.Sprintf("this node does not authenticate its callers, so it does not answer to the "+
		"public DNS name %.255q: use its IP address, or add the name to --api-hosts", host))
}

// HasPrivateHost reports whether r is addressed to an IP address, or to a name that public DNS does not resolve. Such a request is not
// the result of DNS rebinding.
func HasPrivateHost(r *http.Request) bool { return isPrivateHost(hostOf(r)) }

// hostOf returns the host that r is addressed to, in lower case and without a port or brackets.
func hostOf(r *http.Request) string {
	host, _, err := net.SplitHostPort(r.Host)
	if err != nil {
		host = strings.Trim(r.Host, "[]")
	}
	return strings.TrimSuffix(strings.ToLower(host), ".")
}

// privateSuffixes are the ends of DNS names that cannot be registered.
var privateSuffixes = []string{".localhost", ".internal", ".svc", ".cluster.local"}

// isPrivateHost reports whether host is an IP address, or a name that public DNS does not resolve.
func isPrivateHost(host string) bool {
	if _, err := netip.ParseAddr(host); err == nil || !strings.Contains(host, ".") {
		return true
	}
	return slices.ContainsFunc(privateSuffixes, func(suffix string) bool { return strings.HasSuffix(host, suffix) })
}
