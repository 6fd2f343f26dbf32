package httpapi

import (
	"cmp"
	"context"
	"maps"
	"net/http"
	"net/url"
	"path"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/danielgtaylor/huma/v2"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge/clientip"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// In forward authentication, a proxy asks whether to pass on a request. The proxy's configuration
// provides the path. The query and all headers may come from the end user, except the last entry of
// X-Forwarded-For and, under a rule for preflights, X-Forwarded-Method. So only the path says what
// is charged.

// authPath is the route of forward authentication.
const authPath = "/v1/auth/{policy}/{rule}"

// reasonHeader carries the reason of a denial. It lets nginx tell a denial from another response with 403.
const reasonHeader = "RateLimit-Reason"

// shadowHeader carries the reason with which a limit in shadow mode would have denied an allowed request.
const shadowHeader = "RateLimit-Shadow"

// An authRule says how to charge the requests of one route of a proxy.
type authRule struct {
	// The key is the value of header if that is set, or else key if that is set, or else the
	// client's address.
	header, key string
	// preflight is the policy that limits CORS preflights by address. If it is empty, they are
	// refused like all requests that lack the header.
	preflight string
	// hops is the number of proxies that append to X-Forwarded-For, including the one that asks.
	hops int64
	// ipv6Prefix is the number of leading bits of an IPv6 address that form its key.
	ipv6Prefix int64
	cost       int64
	plan       string
	// deny is the status of a denial.
	deny int64
}

// escapedRuleOf returns the last segment of the path of r, as the proxy has sent it.
func escapedRuleOf(r *http.Request) string {
	// If the path has a byte that should have been escaped, EscapedPath encodes the decoded path anew, and leaves its commas unescaped.
	return path.Base(cmp.Or(r.URL.RawPath, r.URL.EscapedPath()))
}

// parseAuthRule parses a rule such as "header=X-Api-Key,cost=5". It decodes each value only after it has split the text, so that an
// escaped comma in a value, which may come from an end user, never begins another field.
func parseAuthRule(text string) (authRule, error) {
	rule := authRule{hops: 1, ipv6Prefix: int64(clientip.Default().IPv6Prefix), cost: 1, deny: http.StatusTooManyRequests}
	seen := make(map[string]bool, 4)
	for i, field := range strings.Split(text, ",") {
		name, escaped, _ := strings.Cut(field, "=")
		value, _ := url.PathUnescape(escaped) // The server has already refused a path with an invalid escape.
		number := func(to *int64, least, most int64) bool {
			n, err := strconv.ParseInt(value, 10, 64)
			*to = n
			return err == nil && least <= n && n <= most
		}
		valid, usesAddress := false, seen["ip"] || seen["preflight"]
		switch name {
		case "ip":
			valid = field == name
		case "header":
			rule.header = http.CanonicalHeaderKey(value)
			// Authorization may hold the proxy's own token, and keys are not kept secret. The client
			// writes the beginning of X-Forwarded-For, so it could choose a new key for each request.
			isUnsuitable := rule.header == "Authorization" || rule.header == "X-Forwarded-For"
			valid = value != "" && !isUnsuitable
		case "key":
			rule.key, valid = value, value != ""
		case "preflight":
			// The other sources give a preflight a key. A second limit for the same request would
			// let a client exceed the first one, if the application ignores the method.
			rule.preflight, valid = value, value != "" && seen["header"]
		case "hops":
			valid = usesAddress && number(&rule.hops, 1, 16)
		case "ipv6":
			valid = usesAddress && number(&rule.ipv6Prefix, 1, 128)
		case "cost":
			valid = number(&rule.cost, 1, strategy.MaxCost)
		case "deny":
			valid = number(&rule.deny, 400, 599)
		case "plan":
			rule.plan, valid = value, value != ""
		}
		// The source of the key comes first, and no field is repeated.
		isInPlace := slices.Contains([]string{"ip", "header", "key"}, name) == (i == 0) && !seen[name]
		if !valid || !isInPlace {
			return rule, invalidf("rule: got %.64q, want ip, header=NAME or key=KEY, then any of cost=N, deny=STATUS and plan=NAME. "+
				"preflight=POLICY may follow header, and hops=N and ipv6=BITS may follow ip or preflight. "+
				"The header must not be Authorization or X-Forwarded-For. "+
				"Percent-encode the values, but not the commas and equals signs between them", field)
		}
		seen[name] = true
	}
	return rule, nil
}

// partOf returns the charge for a request under the named policy. ok is false if the request lacks
// the header with its key. Charging the client's address to the same policy instead would let a
// client use up the limit of another address, by sending that address in the header.
func (rule *authRule) partOf(r *http.Request, policyName string) (part fsm.Part, ok bool) {
	part = fsm.Part{Policy: policyName, Cost: rule.cost, Requested: policy.Requested{Plan: rule.plan}}
	switch values := r.Header.Values(rule.header); {
	case rule.key != "":
		part.Key = strings.Clone(rule.key) // The node's statistics keep the key, and must not keep the whole URL.
	case rule.header == "":
		part.Key, part.WholeKey = rule.addressOf(r)
	case len(values) == 0 && rule.limitsAsPreflight(r):
		part = fsm.Part{Policy: rule.preflight, Cost: 1}
		part.Key, part.WholeKey = rule.addressOf(r)
	case len(values) == 1 && utf8.ValidString(values[0]):
		// With two values, the application might serve one customer while another one is charged.
		part.Key = values[0]
	}
	return part, part.Key != ""
}

// limitsAsPreflight reports whether r is a CORS preflight for which the rule has a policy. Only the
// method counts. Any client can send the other headers of a preflight, so they would prove nothing.
func (rule *authRule) limitsAsPreflight(r *http.Request) bool {
	return rule.preflight != "" && slices.Equal(r.Header.Values("X-Forwarded-Method"), []string{http.MethodOptions})
}

// addressOf returns the key of the client's address. If that is a prefix, wholeKey is the address, against which patterns are matched.
func (rule *authRule) addressOf(r *http.Request) (key, wholeKey string) {
	addresses := clientip.Default()
	addresses.Trust, _ = clientip.Hops(int(rule.hops)) // Only a negative number is an error.
	addresses.IPv6Prefix = int(rule.ipv6Prefix)
	forwarded := r.Header.Values("X-Forwarded-For")
	key = addresses.Key(r.RemoteAddr, forwarded)
	if strings.Contains(key, ":") {
		addresses.IPv6Prefix = 128
		wholeKey = addresses.Key(r.RemoteAddr, forwarded)
	}
	return key, wholeKey
}

// missingKey is the reason for refusing an end user's request that lacks the header with its key.
const missingKey = "MISSING_KEY"

// screenForwardAuth is Server.screen for forward authentication. It passes on only the proxy's token. An
// idempotency key would let an end user repeat a request for free.
//
// Origin and Sec-Fetch-Site describe the end user's request here, so they cannot identify a web page that
// calls the node directly. X-Forwarded-For does: every proxy sends it, and a page could do so only after a
// CORS preflight.
func (op *operation) screenForwardAuth(r *http.Request) (guard.HTTPHeaders, *Problem) {
	if r.Header.Get("X-Forwarded-For") == "" {
		return guard.HTTPHeaders{}, newProblem(http.StatusBadRequest, "only a proxy may call this path, and it must set X-Forwarded-For")
	}
	return guard.HTTPHeaders{Authorization: op.authorizationOf(r)}, nil
}

type authInput struct {
	Policy string `path:"policy" minLength:"1" example:"api" doc:"The name of the policy."`
	// Rule only documents the parameter, because it has been decoded as a whole; see escapedRuleOf.
	Rule string `path:"rule" example:"ip" doc:"ip, header=NAME or key=KEY, then any of cost, deny, plan, preflight, hops, ipv6."`
	// ForwardedFor only documents the header, which may have several lines.
	ForwardedFor string `header:"X-Forwarded-For" required:"true" minLength:"1" example:"192.0.2.1" doc:"Ends with the client's address."`
}

func (s *Server) addForwardAuth(api *router) {
	register(api, operation{
		method: http.MethodGet, path: authPath, id: "forward-auth", tag: "Proxies", rpc: throttlekitv1.RateLimiter_Check_FullMethodName,
		forwardAuth: true, summary: "Charge a request on behalf of nginx, Caddy, Traefik or Envoy",
		description: "An allowed request gets 200 and a denied one 429, both with RateLimit headers and without a body. If the " +
			"cluster cannot decide the request, and the node does not fail open, the status is 503. All methods have the same effect, " +
			"and the query is ignored. The commas and equals signs of a rule must not be percent-encoded, which generated clients do.",
	}, s.forwardAuth)
	responses := api.OpenAPI().Paths[authPath].Get.Responses
	responses["200"].Description = "The request is allowed. The response has no body."
	responses["401"] = &huma.Response{Description: "The request lacks its key, and RateLimit-Reason is set, or the proxy lacks a token."}
	responses["429"] = &huma.Response{Description: "The request is denied, or the node has shed it. Only a denial has RateLimit-Reason."}
}

// addForwardAuthMethods routes all other methods to the operation for GET, because Envoy asks with
// the method of the end user's request.
func addForwardAuthMethods(mux *http.ServeMux) {
	mux.HandleFunc(authPath, func(w http.ResponseWriter, r *http.Request) {
		get := *r
		get.Method = http.MethodGet
		mux.ServeHTTP(w, &get)
	})
}

func (s *Server) forwardAuth(ctx context.Context, in *authInput) (*authResponse, error) {
	rule, err := parseAuthRule(escapedRuleOf(httpRequestIn(ctx)))
	if err != nil {
		return nil, err
	}
	if rule.preflight == in.Policy {
		return nil, invalidf("rule: preflight must name another policy, or a client could send the address of another as its key")
	}
	part, ok := rule.partOf(httpRequestIn(ctx), in.Policy)
	if !ok {
		return &authResponse{http.StatusUnauthorized, http.Header{
			reasonHeader:       {missingKey},
			"WWW-Authenticate": {"ApiKey header=" + strconv.Quote(url.PathEscape(rule.header))},
		}}, nil
	}
	_, v, err := check(ctx, new(newCheck([]fsm.Part{part}, Waiting{})))
	if err != nil {
		return nil, err
	}
	d := jsonv1.DecisionOf(v.Decision(), int64(s.cfg.Clock()))
	s.setLimitHeaders(ctx, part.Policy, v.Decision())
	switch {
	case !d.Allowed:
		return &authResponse{int(rule.deny), http.Header{reasonHeader: {d.Reason}}}, nil
	case d.Shadow:
		return &authResponse{http.StatusOK, http.Header{shadowHeader: {d.Reason}}}, nil
	}
	return &authResponse{http.StatusOK, nil}, nil
}

// An authResponse has no body. nginx does not read a body, but closes the connection, so that each
// denial would cost a TLS handshake.
type authResponse struct {
	status int
	header http.Header
}

func (r *authResponse) write(w http.ResponseWriter) {
	maps.Copy(w.Header(), r.header) // Set would change the customary capitalization.
	w.WriteHeader(r.status)
}
