package access

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"

	"go.yaml.in/yaml/v3"

	"github.com/tkcoord/tkcoord/internal/policyset"
	"github.com/tkcoord/tkcoord/internal/security/secretfile"
)

// Callers assigns roles to callers that present a bearer token, or a certificate that names no
// role. It reads them from a YAML file, which it reloads when the file changes:
//
//	# A caller with this token.
//	- {name: checkout, role: edge, token: 5f0c..., policies: [orders, login-*]}
//	# A caller whose certificate has this common name, DNS name or URI.
//	- {certificate: "spiffe://example.org/shop", role: client}
//	# A token between nodes without TLS. A node sends the first such token and accepts all of them.
//	- {name: nodes, role: node, token: 9a41...}
//
// Further callers can each have a Token that is kept outside the file. Callers is safe for concurrent use.
type Callers struct {
	path   string
	file   *secretfile.File[*callerTable] // nil if path is empty
	tokens []Token
	// merged caches the table that has both the file's entries and the tokens. It is nil without tokens.
	merged atomic.Pointer[mergedTable]
}

// MinTokenLen is the minimum length of a token, in bytes.
const MinTokenLen = 16

// A callerEntry is one entry of the callers file.
type callerEntry struct {
	Name        string `yaml:"name"`
	Role        string `yaml:"role"`
	Token       string `yaml:"token"`
	Certificate string `yaml:"certificate"`
	// Policies is zero only if the entry lacks the key. A list would not tell that from a key without a value.
	Policies yaml.Node `yaml:"policies"`
}

// A callerTable is the parsed content of the callers file. tokens is keyed by the SHA-256 digest of
// the token, and certificates by the certificate's name.
type callerTable struct {
	tokens        map[[sha256.Size]byte]Identity
	certificates  map[string]Identity
	nodeToken     string   // the token that this node sends to other nodes
	nodeSecrets   [][]byte // see NodeSecrets
	hasUserTokens bool     // see HasUserTokens
	digest        []byte   // see Digest
}

// OpenCallers reads a callers file, and adds the callers of tokens. If path is empty, there is no file. The error lists everything that
// is wrong with the file. Later changes to the file take effect within a second. While the file is invalid, its last valid content
// stays in effect, a warning is logged, and Check fails.
func OpenCallers(path string, log *slog.Logger, tokens ...Token) (*Callers, error) {
	c := &Callers{path: path, tokens: tokens}
	if path == "" {
		return c, nil
	}
	var err error
	c.file, err = secretfile.Open(path, log, parseCallers)
	if err != nil {
		return nil, err
	}
	return c, nil
}

// Check returns an error if a node could not start with the file as it was at most a second ago. needsNodeToken is true for a node
// whose gRPC listener has no TLS, and that may be called by other nodes.
func (c *Callers) Check(needsNodeToken bool) error {
	table, err := c.status()
	if err == nil && needsNodeToken && table.nodeToken == "" {
		return fmt.Errorf("%s has no token with the role node, which nodes need to authenticate without TLS", cmp.Or(c.path, "the node"))
	}
	return err
}

// noCallers is the content of a missing callers file.
var noCallers, _ = parseCallers(nil)

// status returns the callers in force, and what is wrong with the file or with its combination with the tokens.
func (c *Callers) status() (table *callerTable, err error) {
	table = noCallers
	if c.file != nil {
		table, err = c.file.Status()
	}
	if len(c.tokens) == 0 {
		return table, err
	}
	table, tokenErr := c.addTokens(table)
	return table, errors.Join(err, tokenErr)
}

func (c *Callers) current() *callerTable {
	table, _ := c.status()
	return table
}

// Digest returns a hash of the entries in force, which does not depend on their order or their layout. Whoever knows all else about
// the entries can test guesses of a token against the hash, so only nodes may see it. The caller must not modify the result.
func (c *Callers) Digest() []byte { return c.current().digest }

// LookupToken returns the identity that the file assigns to token.
func (c *Callers) LookupToken(token string) (id Identity, ok bool) {
	// NB: Looking up the token's digest keeps the timing from revealing anything about the valid
	// tokens.
	id, ok = c.current().tokens[sha256.Sum256([]byte(token))]
	return id, ok
}

// LookupCertificate returns the identity that the file assigns to a certificate with the given
// name. It is for certificates that name no role themselves.
func (c *Callers) LookupCertificate(name string) (id Identity, ok bool) {
	id, ok = c.current().certificates[name]
	return id, ok
}

// HasUserTokens reports whether the file has a token for a caller other than a node or a region.
func (c *Callers) HasUserTokens() bool { return c.current().hasUserTokens }

// NodeToken returns the token that this node sends to other nodes, or "" if there is none.
func (c *Callers) NodeToken() string { return c.current().nodeToken }

// NodeSecrets returns the SHA-256 digest of each token that has the role node, in file order. The
// caller must not modify the result.
func (c *Callers) NodeSecrets() [][]byte { return c.current().nodeSecrets }

// linePrefix matches the position in an error of the YAML parser.
var linePrefix = regexp.MustCompile(`line \d+: `)

func parseCallers(text []byte) (*callerTable, error) {
	var all []callerEntry
	d := yaml.NewDecoder(bytes.NewReader(text))
	d.KnownFields(true)
	if err := d.Decode(&all); err != nil && !errors.Is(err, io.EOF) {
		// NB: Do not wrap err, which may quote tokens.
		return nil, fmt.Errorf("%swant a list of callers, each with role and token or certificate, and perhaps name and policies",
			linePrefix.FindString(err.Error()))
	}
	if err := d.Decode(new(yaml.Node)); !errors.Is(err, io.EOF) {
		return nil, errors.New("want one list of callers, and no further YAML document")
	}
	l := &callerTable{tokens: make(map[[sha256.Size]byte]Identity), certificates: make(map[string]Identity)}
	var errs []error
	for i, e := range all {
		if err := l.add(e); err != nil {
			errs = append(errs, fmt.Errorf("caller %d (%s): %w", i+1, cmp.Or(e.Name, e.Certificate, "no name"), err))
		}
	}
	l.digest = l.computeDigest()
	return l, errors.Join(errs...)
}

func (l *callerTable) computeDigest() []byte {
	var lines []string
	add := func(credential string, id Identity) {
		policies := slices.Compact(slices.Sorted(slices.Values(id.Policies)))
		lines = append(lines, fmt.Sprintf("%s %q %s %q", credential, id.Name, id.Role, policies))
	}
	for sum, id := range l.tokens {
		add(fmt.Sprintf("token %x", sum), id)
	}
	for name, id := range l.certificates {
		add(fmt.Sprintf("certificate %q", name), id)
	}
	slices.Sort(lines)
	sum := sha256.Sum256([]byte(strings.Join(lines, "\n")))
	return sum[:]
}

// parsePolicies returns the value of Identity.Policies for the entry.
func (e *callerEntry) parsePolicies() (names []string, _ error) {
	if e.Policies.IsZero() {
		return nil, nil
	}
	var all []*string // The decoder would drop a null from a list of strings.
	if err := e.Policies.Decode(&all); err != nil || len(all) == 0 {
		return nil, errors.New("policies: want a list of at least one name; remove the caller to allow none, or the key to allow all")
	}
	for _, name := range all {
		if name == nil || *name == "" {
			return nil, errors.New("a policy without a name")
		}
		trimmed, err := policyset.ParseName(*name)
		if err != nil {
			return nil, fmt.Errorf("policies: %w", err)
		}
		names = append(names, trimmed)
	}
	return names, nil
}

// add validates an entry and adds it to the table.
func (l *callerTable) add(e callerEntry) error {
	policies, err := e.parsePolicies()
	if err != nil {
		return err
	}
	id := Identity{Name: cmp.Or(e.Name, e.Certificate), Role: Role(e.Role), Policies: policies}
	if !id.Role.IsOfNodes() || e.Certificate != "" {
		// Only tokens can be listed with the roles node and region. A certificate gets those roles
		// from its DNS name.
		id.Role, err = ParseRole(e.Role)
		if err != nil {
			return err
		}
	}
	if err := id.Role.CheckConfinement(policies); err != nil {
		return err
	}
	switch {
	case (e.Token == "") == (e.Certificate == ""):
		return errors.New("want a token or a certificate, and not both")
	case len(policies) > 0 && !id.Role.CanBeConfined():
		return fmt.Errorf("policies are for the roles client, edge, support and gateway, not for the role %s", id.Role)
	case e.Certificate != "":
		if _, duplicate := l.certificates[e.Certificate]; duplicate {
			return errors.New("the certificate is listed twice")
		}
		l.certificates[e.Certificate] = id
		return nil
	case e.Name == "":
		return errors.New("a token needs a name, which identifies it in logs")
	}
	if err := checkToken(e.Token); err != nil {
		return err
	}
	sum := sha256.Sum256([]byte(e.Token))
	if _, duplicate := l.tokens[sum]; duplicate {
		return errors.New("the token is listed twice")
	}
	l.tokens[sum] = id
	l.hasUserTokens = l.hasUserTokens || !id.Role.IsOfNodes()
	if id.Role == Node {
		l.nodeToken = cmp.Or(l.nodeToken, e.Token)
		l.nodeSecrets = append(l.nodeSecrets, sum[:])
	}
	return nil
}

const maxTokenLen = 1024

// checkToken returns an error, which does not quote the token, if a caller cannot be given that token.
func checkToken(token string) error {
	if len(token) < MinTokenLen || !IsSendable(token) {
		return fmt.Errorf("want a token of %d to %d printable ASCII characters without spaces, as from: openssl rand -hex 32",
			MinTokenLen, maxTokenLen)
	}
	return nil
}

// IsSendable reports whether a token can be sent in request metadata: it has at most 1024 bytes,
// all of them printable ASCII other than the space.
func IsSendable(token string) bool {
	return len(token) <= maxTokenLen && !slices.ContainsFunc([]byte(token), func(b byte) bool { return b <= ' ' || b > '~' })
}
