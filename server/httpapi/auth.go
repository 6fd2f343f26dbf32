package httpapi

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"
	"github.com/tkcoord/tkcoord/api/jsonv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge/clientip"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/rpc"
	"github.com/tkcoord/tkcoord/strategy"
)

// In forward authentication, a proxy asks whether to pass on a request. The proxy's configuration
// provides the path. The query and all headers may come from the end user, except the last entry of
// X-Forwarded-For. So only the path says what is charged.

// reasonHeader carries the reason of a denial. It lets nginx tell a denial from another response with 403.
const reasonHeader = "RateLimit-Reason"

// shadowHeader carries the reason with which a limit in shadow mode would have denied an allowed request.
const shadowHeader = "RateLimit-Shadow"

// An authRule says how to charge the requests of one route of a proxy.
type authRule struct {
	// The key is the value of header if that is set, or else key if that is set, or else the
	// client's address.
	header, key string
	// hops is the number of proxies that append to X-Forwarded-For, including the one that asks.
	hops int64
	cost int64
	plan string
	// deny is the status of a denial.
	deny int64
}

// parseAuthRule parses a rule such as "header=X-Api-Key,cost=5".
func parseAuthRule(text string) (authRule, error) {
	rule := authRule{hops: 1, cost: 1, deny: http.StatusTooManyRequests}
	seen := make(map[string]bool, 4)
	for i, field := range strings.Split(text, ",") {
		name, value, _ := strings.Cut(field, "=")
		number := func(to *int64, least, most int64) bool {
			n, err := strconv.ParseInt(value, 10, 64)
			*to = n
			return err == nil && least <= n && n <= most
		}
		valid := false
		switch name {
		case "ip":
			valid = field == name
		case "header":
			rule.header = http.CanonicalHeaderKey(value)
			// Authorization may hold the proxy's own token, and keys are not kept secret.
			valid = value != "" && rule.header != "Authorization" && rule.header != "X-Forwarded-For"
		case "key":
			rule.key, valid = value, value != ""
		case "hops":
			valid = seen["ip"] && number(&rule.hops, 1, 16)
		case "cost":
			valid = number(&rule.cost, 1, strategy.MaxCost)
		case "deny":
			valid = number(&rule.deny, 400, 599)
		case "plan":
			rule.plan, valid = value, value != ""
		}
		if isSource := name == "ip" || name == "header" || name == "key"; !valid || seen[name] || isSource != (i == 0) {
			return rule, invalidf("rule: got %.64q, want ip, header=NAME or key=KEY, followed by any of cost=N, deny=STATUS, plan=NAME "+
				"and, after ip, hops=N. The header must not be Authorization or X-Forwarded-For", field)
		}
		seen[name] = true
	}
	return rule, nil
}

// keyOf returns the key of a request. A request without its header is refused. Charging the
// client's address instead would let a client use up the limit of another address, by sending that
// address in the header.
func (rule *authRule) keyOf(r *http.Request) (string, error) {
	if rule.key != "" {
		return strings.Clone(rule.key), nil // The node's statistics keep the key, and must not keep the whole URL.
	}
	if rule.header == "" {
		trust, err := clientip.Hops(int(rule.hops))
		addresses := clientip.Default()
		addresses.Trust = trust
		return addresses.Key(r.RemoteAddr, r.Header.Values("X-Forwarded-For")), err
	}
	// With two values, the application might serve one customer while another one is charged.
	values := r.Header.Values(rule.header)
	if len(values) == 1 && values[0] != "" && utf8.ValidString(values[0]) {
		return values[0], nil
	}
	p := newProblem(http.StatusUnauthorized, fmt.Sprintf("the request needs exactly one header %s", rule.header))
	p.headers.Set("WWW-Authenticate", "ApiKey header="+strconv.Quote(url.PathEscape(rule.header)))
	p.Reason = missingKey
	return "", p
}

// missingKey is the reason for refusing an end user's request that lacks the header with its key.
const missingKey = "MISSING_KEY"

// screenForwardAuth is Server.screen for forward authentication. It passes on only the proxy's token. An
// idempotency key would let an end user repeat a request for free.
//
// Origin and Sec-Fetch-Site describe the end user's request here, so they cannot identify a web page that
// calls the node directly. X-Forwarded-For does: every proxy sends it, and a page could do so only after a
// CORS preflight.
func screenForwardAuth(r *http.Request) (rpc.HTTPHeaders, *Problem) {
	if r.Header.Get("X-Forwarded-For") == "" {
		return rpc.HTTPHeaders{}, newProblem(http.StatusBadRequest, "only a proxy may call this path, and it must set X-Forwarded-For")
	}
	// Traefik cannot set a header for this request alone, but it sends the password of its URL.
	if _, token, ok := r.BasicAuth(); ok {
		return rpc.HTTPHeaders{Authorization: "Bearer " + token}, nil
	}
	return rpc.HTTPHeaders{Authorization: r.Header.Get("Authorization")}, nil
}

type authInput struct {
	Policy string `path:"policy" minLength:"1" example:"api" doc:"The name of the policy."`
	Rule   string `path:"rule" example:"ip,cost=2" doc:"ip, header=NAME or key=KEY, then any of cost=N, deny=STATUS, plan=NAME and hops=N."`
	// ForwardedFor only documents the header, which may have several lines.
	ForwardedFor string `header:"X-Forwarded-For" required:"true" minLength:"1" example:"192.0.2.1" doc:"Ends with the client's address."`

	request *http.Request
}

// Resolve implements huma.Resolver.
func (in *authInput) Resolve(ctx huma.Context) []error {
	in.request, _ = humago.Unwrap(ctx)
	return nil
}

func (s *Server) addForwardAuth(api huma.API) {
	const path = "/v1/auth/{policy}/{rule}"
	register(api, operation{
		method: http.MethodGet, path: path, id: "forward-auth", tag: "Proxies", rpc: throttlekitv1.RateLimiter_Check_FullMethodName,
		forwardAuth: true, summary: "Charge a request on behalf of nginx, Caddy or Traefik",
		description: "An allowed request gets 200 and a denied one 429, both with RateLimit headers. If the cluster cannot decide " +
			"the request, and the node does not fail open, the status is 503. The query is ignored.",
	}, s.forwardAuth)
	api.OpenAPI().Paths[path].Get.Responses["200"].Description = "The request is allowed. The response has no body."
}

func (s *Server) forwardAuth(ctx context.Context, in *authInput) (*huma.StreamResponse, error) {
	rule, err := parseAuthRule(in.Rule)
	if err != nil {
		return nil, err
	}
	key, err := rule.keyOf(in.request)
	if err != nil {
		return nil, err
	}
	v, err := check(ctx, Pacing{}, fsm.Part{Policy: in.Policy, Key: key, Cost: rule.cost, Requested: policy.Requested{Plan: rule.plan}})
	if err != nil {
		return nil, err
	}
	d := jsonv1.DecisionOf(v.Decision(), int64(s.cfg.Clock()))
	s.setLimitHeaders(ctx, in.Policy, v.Decision())
	return &huma.StreamResponse{Body: func(ctx huma.Context) {
		_, w := humago.Unwrap(ctx)
		if d.Shadow {
			w.Header()[shadowHeader] = []string{d.Reason}
		}
		if !d.Allowed {
			w.Header()[reasonHeader] = []string{d.Reason}
			p := newProblem(int(rule.deny), "the rate limit does not allow this request")
			p.Reason = d.Reason
			p.write(w)
		}
	}}, nil
}
