package access

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"

	"github.com/tkcoord/tkcoord/internal/secretfile"
	"go.yaml.in/yaml/v3"
)

// Callers gives roles to those whose certificates name none, and to those who show a
// token. It follows a file that is a list in YAML:
//
//	# who shows this token, where TLS ends before the node
//	- {name: checkout, role: edge, token: 5f0c..., policies: [orders, login-*]}
//	# whose certificate has this common name, DNS name or URI
//	- {certificate: "spiffe://example.org/shop", role: client}
//	# what nodes show each other without TLS; the first one is shown, all are accepted
//	- {name: nodes, role: node, token: 9a41...}
//
// Safe for concurrent use.
type Callers struct{ file *secretfile.File[*list] }

// MinToken is the least length of a token, in bytes.
const MinToken = 16

// A listed is one caller, as the file lists it.
type listed struct {
	Name        string   `yaml:"name"`
	Role        string   `yaml:"role"`
	Token       string   `yaml:"token"`
	Certificate string   `yaml:"certificate"`
	Policies    []string `yaml:"policies"`
}

type list struct {
	tokens       map[[sha256.Size]byte]Identity
	certificates map[string]Identity
	node         string   // token that this node shows
	nodeSecrets  [][]byte // see NodeSecrets
}

// OpenCallers reads a file, and reports all that is wrong with it. Later changes count within
// a second; while the file is wrong, the log says so and nothing changes.
func OpenCallers(path string, log *slog.Logger) (*Callers, error) {
	f, err := secretfile.Open(path, log, parseCallers)
	if err != nil {
		return nil, err
	}
	return &Callers{f}, nil
}

// OfToken returns who shows a token.
func (c *Callers) OfToken(token string) (id Identity, ok bool) {
	// NB: a lookup by the digest takes a time that tells nothing about the tokens.
	id, ok = c.file.Now().tokens[sha256.Sum256([]byte(token))]
	return id, ok
}

// OfCertificate returns the role of a certificate that names none.
func (c *Callers) OfCertificate(name string) (id Identity, ok bool) {
	id, ok = c.file.Now().certificates[name]
	return id, ok
}

// NodeToken returns what this node shows to others, "" if there is none.
func (c *Callers) NodeToken() string { return c.file.Now().node }

// NodeSecrets returns a secret for each token of the role node, in the order of the file. The caller must not change them.
func (c *Callers) NodeSecrets() [][]byte { return c.file.Now().nodeSecrets }

func parseCallers(text []byte) (*list, error) {
	var all []listed
	d := yaml.NewDecoder(bytes.NewReader(text))
	d.KnownFields(true)
	if err := d.Decode(&all); err != nil && !errors.Is(err, io.EOF) {
		return nil, errors.New("want a list of callers, each with role and token or certificate, and perhaps name and policies") // NB: err quotes tokens
	}
	l := &list{tokens: make(map[[sha256.Size]byte]Identity), certificates: make(map[string]Identity)}
	var errs []error
	for i, e := range all {
		if err := l.add(e); err != nil {
			errs = append(errs, fmt.Errorf("caller %d (%s): %w", i+1, cmp.Or(e.Name, e.Certificate, "no name"), err))
		}
	}
	return l, errors.Join(errs...)
}

func (l *list) add(e listed) error {
	id := Identity{Name: cmp.Or(e.Name, e.Certificate), Role: Role(e.Role), Policies: e.Policies}
	if id.Role != Node && id.Role != Region || e.Certificate != "" { // the certificates of nodes have their DNS name
		var err error
		if id.Role, err = ParseRole(e.Role); err != nil {
			return err
		}
	}
	switch {
	case (e.Token == "") == (e.Certificate == ""):
		return errors.New("want a token or a certificate, and not both")
	case slices.Contains(e.Policies, ""):
		return errors.New("a policy without a name")
	case len(e.Policies) > 0 && id.Role != Client && id.Role != Edge:
		return fmt.Errorf("policies are for clients and edges, not for the role %s", id.Role)
	case e.Certificate != "":
		if _, twice := l.certificates[e.Certificate]; twice {
			return errors.New("the certificate is there already")
		}
		l.certificates[e.Certificate] = id
		return nil
	case e.Name == "":
		return errors.New("a token needs a name, by which logs call it")
	case len(e.Token) < MinToken || !Showable(e.Token):
		return fmt.Errorf("want a token of %d to %d printable ASCII characters without spaces, as from: openssl rand -hex 32", MinToken, maxToken)
	}
	sum := sha256.Sum256([]byte(e.Token))
	if _, twice := l.tokens[sum]; twice {
		return errors.New("the token is there already")
	}
	l.tokens[sum] = id
	if id.Role == Node {
		l.node = cmp.Or(l.node, e.Token)
		l.nodeSecrets = append(l.nodeSecrets, sum[:])
	}
	return nil
}

const maxToken = 1024

// Showable reports whether a token can be sent in request metadata.
func Showable(token string) bool {
	return len(token) <= maxToken && !slices.ContainsFunc([]byte(token), func(b byte) bool { return b <= ' ' || b > '~' })
}
