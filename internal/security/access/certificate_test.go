package access

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"math/big"
	"net/url"
	"reflect"
	"strings"
	"testing"
)

func TestIdentifyCertificate(t *testing.T) {
	for _, tt := range []struct {
		name      string
		cn        string
		dns, uris string // separated by spaces
		want      Identity
		wantErr   string
	}{
		{"a node", "n1", "localhost n1.prod.tkcoord", "", Identity{Name: "n1", Role: Node}, ""},
		{"a node of another cluster", "n1", "n1.test.tkcoord", "", Identity{Name: "test", Role: Region}, ""},
		{"no node at all", "x", ".prod.tkcoord a.b.prod.tkcoord", "", Identity{Name: "x"}, "names none"},
		{"an operator", "ann", "", "tkcoord://prod/operator", Identity{Name: "ann", Role: Operator}, ""},
		{"a reader without a name", "", "", "tkcoord://prod/reader", Identity{Name: "serial 7", Role: Reader}, ""},
		{"an edge with policies", "shop", "", "tkcoord://prod/edge/orders tkcoord://prod/edge/login-*", Identity{
			Name: "shop", Role: Edge, Policies: []string{"orders", "login-*"},
		}, ""},
		{"a policy with a slash and a space", "shop", "", "tkcoord://prod/edge/a%2Fb%20c",
			Identity{Name: "shop", Role: Edge, Policies: []string{"a/b c"}}, ""},
		{"one for all policies and one for some", "shop", "", "tkcoord://prod/edge/orders tkcoord://prod/edge",
			Identity{Name: "shop", Role: Edge}, ""},
		{"of several clusters", "shop", "", "tkcoord://test/operator tkcoord://prod/edge", Identity{Name: "shop", Role: Edge}, ""},
		{"of another cluster", "ann", "", "tkcoord://test/operator", Identity{Name: "ann"}, "is for cluster test, this is prod"},
		{"two roles", "ann", "", "tkcoord://prod/operator tkcoord://prod/edge", Identity{Name: "ann"},
			"names two roles, operator and edge"},
		{"node by URI", "ann", "", "tkcoord://prod/node", Identity{Name: "ann"}, `role "node": want reader`},
		{"misspelt", "ann", "", "tkcoord://prod/Operator", Identity{Name: "ann"}, `role "Operator": want reader`},
		{"an empty policy", "shop", "", "tkcoord://prod/edge/", Identity{Name: "shop"}, "a policy without a name"},
		{"a gateway", "main", "", "tkcoord://prod/gateway/main:*", Identity{Name: "main", Role: Gateway, Policies: []string{"main:*"}}, ""},
		{"a gateway without policies", "main", "", "tkcoord://prod/gateway/main:* tkcoord://prod/gateway", Identity{Name: "main"},
			"needs a list of the policies"},
		{"SPIFFE", "", "", "spiffe://example.org/shop", Identity{Name: "spiffe://example.org/shop"}, "names none"},
	} {
		c := &x509.Certificate{Subject: pkix.Name{CommonName: tt.cn}, DNSNames: strings.Fields(tt.dns), SerialNumber: big.NewInt(7)}
		for _, text := range strings.Fields(tt.uris) {
			u, err := url.Parse(text)
			if err != nil {
				t.Fatal(err)
			}
			c.URIs = append(c.URIs, u)
		}
		got, err := IdentifyCertificate(c, "prod")
		if !reflect.DeepEqual(got, tt.want) || (err == nil) != (tt.wantErr == "") ||
			err != nil && (!errors.Is(err, ErrNoRole) || !strings.Contains(err.Error(), tt.wantErr)) {
			t.Errorf("%s: %+v, %v; want %+v and %q", tt.name, got, err, tt.want, tt.wantErr)
		}
	}
}

// The role and the policy that URI encodes can be parsed back from a certificate.
func TestURI(t *testing.T) {
	for _, policy := range []string{"orders", "a/b c", "100%", "login-*", "ä?#"} {
		u, err := url.Parse(URI("prod", Edge, policy).String())
		if err != nil {
			t.Fatal(err)
		}
		id, err := IdentifyCertificate(&x509.Certificate{URIs: []*url.URL{u}, SerialNumber: big.NewInt(1)}, "prod")
		if err != nil || len(id.Policies) != 1 || id.Policies[0] != policy {
			t.Errorf("%s is read as %+v, %v; want %q", u, id, err, policy)
		}
	}
}

func TestMayUse(t *testing.T) {
	id := Identity{Policies: []string{"orders", "login-*"}}
	for policy, want := range map[string]bool{"orders": true, "orders2": false, "login-web": true, "login": false, "": false} {
		if got := id.MayUse(policy); got != want {
			t.Errorf("MayUse(%q) = %v", policy, got)
		}
	}
	if !(&Identity{}).MayUse("any") {
		t.Error("without policies none may be used, want all")
	}
}
