package access

import (
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"net/url"
	"strings"
)

// scheme is the scheme of the URIs, among a certificate's subject alternative names, that state its
// role:
//
//	tkcoord://CLUSTER/ROLE
//	tkcoord://CLUSTER/ROLE/POLICY   limits the role to a policy; one URI per policy
//
// A node's certificate has the DNS name NODE.CLUSTER.tkcoord instead. In any other cluster, that
// name identifies the caller as the region CLUSTER.
const scheme = "tkcoord"

// URI returns the subject alternative name that gives a certificate a role in a cluster. An empty
// policy allows all policies.
func URI(cluster string, r Role, policy string) *url.URL {
	u := &url.URL{Scheme: scheme, Host: cluster, Path: "/" + string(r)}
	if policy != "" {
		u.Path += "/" + policy
		u.RawPath = "/" + string(r) + "/" + url.PathEscape(policy)
	}
	return u
}

// URIs returns the subject alternative names for a certificate that may use the given policies. An
// empty list allows all policies.
func URIs(cluster string, r Role, policies []string) []*url.URL {
	if len(policies) == 0 {
		return []*url.URL{URI(cluster, r, "")}
	}
	all := make([]*url.URL, len(policies))
	for i, p := range policies {
		all[i] = URI(cluster, r, p)
	}
	return all
}

// NodeName returns the DNS name that a node's certificate must have. Peers verify this name,
// regardless of the address that they dialed.
func NodeName(node, cluster string) string { return node + "." + cluster + ".tkcoord" }

// CheckLabel returns an error unless s can be one label of a DNS name: lower-case letters, digits
// and inner hyphens, at most 63 characters. With a dot in its name, a node could pose as a node of
// another cluster. what names the kind of s in the error, for example "node".
func CheckLabel(what, s string) error {
	ok := len(s) > 0 && len(s) <= 63 && s[0] != '-' && s[len(s)-1] != '-'
	for _, c := range s {
		ok = ok && (c >= 'a' && c <= 'z' || c >= '0' && c <= '9' || c == '-')
	}
	if !ok {
		return fmt.Errorf("%s %q: use lower-case letters, digits and inner hyphens, at most 63", what, s)
	}
	return nil
}

// ErrNoRole means that a certificate is valid but has no role in this cluster.
var ErrNoRole = errors.New("no role in this cluster")

// IdentifyCertificate returns the identity that a certificate states. It does not verify the
// certificate; that must already have happened. If the certificate has no role in this cluster,
// only the identity's Name is set, and the error wraps ErrNoRole and says what the certificate
// lacks.
func IdentifyCertificate(c *x509.Certificate, cluster string) (Identity, error) {
	for _, dns := range c.DNSNames {
		if node, _, _ := strings.Cut(dns, "."); node != "" && dns == NodeName(node, cluster) {
			return Identity{Name: node, Role: Node}, nil
		}
	}
	id := Identity{Name: nameOf(c)}
	all, otherCluster := false, ""
	for _, u := range c.URIs {
		if u.Scheme != scheme {
			continue
		}
		if u.Host != cluster {
			otherCluster = u.Host
			continue
		}
		text, policy, isConfined := strings.Cut(strings.TrimPrefix(u.Path, "/"), "/")
		r, err := ParseRole(text)
		if isConfined && policy == "" { // A template with a missing value must not allow all policies.
			err = errors.New("a policy without a name")
		}
		switch {
		case err != nil:
			return Identity{Name: id.Name}, fmt.Errorf("%w: the certificate of %s has the name %s: %w", ErrNoRole, id.Name, u, err)
		case id.Role != None && id.Role != r:
			return Identity{Name: id.Name},
				fmt.Errorf("%w: the certificate of %s names two roles, %s and %s: issue one for each", ErrNoRole, id.Name, id.Role, r)
		}
		id.Role = r
		all = all || policy == ""
		if !all {
			id.Policies = append(id.Policies, policy)
		}
	}
	if all {
		id.Policies = nil
	}
	if err := id.Role.CheckConfinement(id.Policies); err != nil {
		return Identity{Name: id.Name}, fmt.Errorf("%w: the certificate of %s names no policy: %w", ErrNoRole, id.Name, err)
	}
	if id.Role != None {
		return id, nil
	}
	for _, dns := range c.DNSNames {
		if labels := strings.Split(dns, "."); len(labels) == 3 && labels[0] != "" && labels[1] != "" && dns == NodeName(labels[0],
			labels[1]) {
			return Identity{Name: labels[1], Role: Region}, nil
		}
	}
	if otherCluster != "" {
		return id, fmt.Errorf("%w: the certificate of %s is for cluster %s, this is %s", ErrNoRole, id.Name, otherCluster, cluster)
	}
	return id, fmt.Errorf("%w: the certificate of %s names none: issue it with the URI %s", ErrNoRole, id.Name, URI(cluster, "ROLE", ""))
}

// nameOf returns a human-readable name for the subject of a certificate.
func nameOf(c *x509.Certificate) string {
	name := c.Subject.CommonName
	if name == "" && len(c.DNSNames) > 0 {
		name = c.DNSNames[0]
	}
	for _, u := range c.URIs {
		if u.Scheme != scheme {
			name = cmp.Or(name, u.String()) // for example a SPIFFE ID
		}
	}
	if name == "" && len(c.EmailAddresses) > 0 {
		name = c.EmailAddresses[0]
	}
	return cmp.Or(name, unnamedPrefix+c.SerialNumber.String())
}
