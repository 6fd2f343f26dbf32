package access

import (
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"net/url"
	"strings"
)

// A certificate says its role in a URI among its subject alternative names:
//
//	tkcoord://CLUSTER/ROLE
//	tkcoord://CLUSTER/ROLE/POLICY     only for this policy; one URI for each
//
// A node has the DNS name NODE.CLUSTER.tkcoord instead. To another cluster that name makes it
// the region CLUSTER.
const scheme = "tkcoord"

// URI returns the name that gives a certificate a role in a cluster. policy is "" for all
// policies.
func URI(cluster string, r Role, policy string) *url.URL {
	u := &url.URL{Scheme: scheme, Host: cluster, Path: "/" + string(r)}
	if policy != "" {
		u.Path += "/" + policy
		u.RawPath = "/" + string(r) + "/" + url.PathEscape(policy)
	}
	return u
}

// URIs returns all names of a certificate that may use these policies; none are all.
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

// NodeName is the DNS name that the certificate of a node must have. Peers check it,
// whatever address they dialled.
func NodeName(node, cluster string) string { return node + "." + cluster + ".tkcoord" }

// CheckLabel returns an error unless s can be one label of a DNS name: lower-case letters, digits
// and inner hyphens, at most 63. With a dot in its name, a node could pose as a node of another
// cluster. what names the kind of s in the error, for example "node".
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

// ErrNoRole says that a certificate is good, and has no role in this cluster.
var ErrNoRole = errors.New("no role in this cluster")

// OfCertificate returns who a certificate is for. If it has no role in this cluster, the
// error wraps ErrNoRole, says what the certificate should have, and the identity has the name
// only. The caller has verified the certificate.
func OfCertificate(c *x509.Certificate, cluster string) (Identity, error) {
	for _, dns := range c.DNSNames {
		if node, _, _ := strings.Cut(dns, "."); node != "" && dns == NodeName(node, cluster) {
			return Identity{Name: node, Role: Node}, nil
		}
	}
	id := Identity{Name: nameOf(c)}
	all, others := false, ""
	for _, u := range c.URIs {
		if u.Scheme != scheme {
			continue
		}
		if u.Host != cluster {
			others = u.Host
			continue
		}
		text, policy, _ := strings.Cut(strings.TrimPrefix(u.Path, "/"), "/")
		r, err := ParseRole(text)
		switch {
		case err != nil:
			return Identity{Name: id.Name}, fmt.Errorf("%w: the certificate of %s has the name %s: %w", ErrNoRole, id.Name, u, err)
		case id.Role != None && id.Role != r:
			return Identity{Name: id.Name}, fmt.Errorf("%w: the certificate of %s names two roles, %s and %s: issue one for each", ErrNoRole, id.Name, id.Role, r)
		}
		id.Role = r
		if all = all || policy == ""; !all {
			id.Policies = append(id.Policies, policy)
		}
	}
	if all {
		id.Policies = nil
	}
	if id.Role != None {
		return id, nil
	}
	for _, dns := range c.DNSNames {
		if labels := strings.Split(dns, "."); len(labels) == 3 && labels[0] != "" && labels[1] != "" && dns == NodeName(labels[0], labels[1]) {
			return Identity{Name: labels[1], Role: Region}, nil
		}
	}
	if others != "" {
		return id, fmt.Errorf("%w: the certificate of %s is for cluster %s, this is %s", ErrNoRole, id.Name, others, cluster)
	}
	return id, fmt.Errorf("%w: the certificate of %s names none: issue it with the URI %s", ErrNoRole, id.Name, URI(cluster, "ROLE", ""))
}

// nameOf returns what people call the holder of a certificate.
func nameOf(c *x509.Certificate) string {
	name := c.Subject.CommonName
	if name == "" && len(c.DNSNames) > 0 {
		name = c.DNSNames[0]
	}
	for _, u := range c.URIs {
		if u.Scheme != scheme {
			name = cmp.Or(name, u.String()) // of SPIFFE, for example
		}
	}
	if name == "" && len(c.EmailAddresses) > 0 {
		name = c.EmailAddresses[0]
	}
	return cmp.Or(name, unnamedPrefix+c.SerialNumber.String())
}
