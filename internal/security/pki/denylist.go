package pki

import (
	"bytes"
	"cmp"
	"crypto/ecdsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/asn1"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"math/big"
	"os"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"

	"github.com/tkcoord/tkcoord/internal/security/secretfile"
)

// DenyListFile is the default name of the deny list, in the directory of the CA file.
const DenyListFile = "deny-list.txt"

// The kinds of entries in a deny list.
const (
	// ByFingerprint matches the certificate with this SHA-256 fingerprint at any position in a chain, so
	// it can revoke an authority.
	ByFingerprint = "fingerprint"
	// BySerial matches end-entity certificates with this serial number, whichever authority issued them.
	BySerial = "serial"
	// ByName matches all present and future end-entity certificates with this common name, DNS name,
	// URI or email address, ignoring case.
	ByName = "name"
)

// A DenyEntry is one line of a deny list, with its value in canonical form.
type DenyEntry struct{ Kind, Value string }

// String returns the entry as a line of a deny list.
func (e DenyEntry) String() string {
	if needsQuotes(e.Value) {
		return e.Kind + ` "` + e.Value + `"`
	}
	return e.Kind + " " + e.Value
}

// needsQuotes reports whether a name could be mistaken for a list of names.
func needsQuotes(name string) bool {
	return strings.ContainsAny(name, ",;") || strings.ContainsFunc(name, unicode.IsSpace)
}

// parseDenyLine is like ParseDenyEntry for a value in a file, where a name may be in double quotes.
func parseDenyLine(kind, value string) (DenyEntry, error) {
	isQuoted := len(value) >= 2 && value[0] == '"' && value[len(value)-1] == '"'
	switch {
	case kind == ByName && isQuoted:
		value = value[1 : len(value)-1]
	case kind == ByName && needsQuotes(value):
		return DenyEntry{}, fmt.Errorf("name %q: want one name on a line, in double quotes if it has spaces, commas or semicolons", value)
	}
	return ParseDenyEntry(kind, value)
}

// ParseDenyEntry validates and normalises an entry. Hexadecimal values may have either case and colons.
func ParseDenyEntry(kind, value string) (DenyEntry, error) {
	digits := strings.ReplaceAll(strings.TrimPrefix(strings.ToLower(value), "0x"), ":", "")
	isHex := digits != "" && strings.Trim(digits, "0123456789abcdef") == ""
	switch kind {
	case ByFingerprint:
		if !isHex || len(digits) != 2*sha256.Size {
			return DenyEntry{}, fmt.Errorf("fingerprint %q: want the 64 hexadecimal digits of a SHA-256 fingerprint", value)
		}
		return DenyEntry{kind, digits}, nil
	case BySerial:
		if !isHex || len(digits) > 50 { // The value may be decimal, see Matches; 20 bytes have up to 49 decimal digits.
			return DenyEntry{}, fmt.Errorf("serial %q: want a hexadecimal number of at most 20 bytes", value)
		}
		return DenyEntry{kind, cmp.Or(strings.TrimLeft(digits, "0"), "0")}, nil
	case ByName:
		// Quotes, wildcards and comments would become part of the name, and the entry would match nothing.
		special := strings.ContainsAny(value, `"*#`) || strings.HasPrefix(value, "'") || strings.ContainsFunc(value, unicode.IsControl)
		if value == "" || value != strings.TrimSpace(value) || special {
			return DenyEntry{}, fmt.Errorf("name %q: want one name without quotes or wildcards", value)
		}
		return DenyEntry{kind, strings.ToLower(value)}, nil
	}
	return DenyEntry{}, fmt.Errorf("the line begins with %q, want fingerprint, serial or name", kind)
}

// maxLineErrors bounds the malformed lines that one error names.
const maxLineErrors = 5

// ParseDenyList reads the text of a deny list: one entry on a line, written as its kind and its
// value. A # begins a comment. The error names the malformed lines, and the entries of the
// other lines are returned with it.
func ParseDenyList(text []byte) ([]DenyEntry, error) {
	var entries []DenyEntry
	var problems []string
	for i, line := range strings.Split(string(text), "\n") {
		line, _, _ = strings.Cut(line, "#")
		words := strings.Fields(line)
		if len(words) == 0 {
			continue
		}
		e, err := parseDenyLine(words[0], strings.TrimSpace(strings.TrimPrefix(strings.TrimSpace(line), words[0])))
		if err == nil {
			entries = append(entries, e)
		} else if len(problems) < maxLineErrors {
			problems = append(problems, fmt.Sprintf("line %d: %v", i+1, err))
		}
	}
	if len(problems) > 0 {
		return entries, errors.New(strings.Join(problems, "; "))
	}
	return entries, nil
}

// A DenyList holds the revoked certificates that a file lists, and rereads the file at most once
// per RecheckInterval. A nil *DenyList is empty. A DenyList is safe for concurrent use.
//
// An entry is dropped only after the file was found well-formed and unchanged twice in a row. A
// file that is malformed, deleted, unreadable or half written therefore never undoes a revocation.
// The well-formed lines of a malformed file take effect.
type DenyList struct {
	path     string
	log      *slog.Logger
	reloader *secretfile.Reader

	mu       sync.Mutex // guards the fields below
	required bool       // the file must exist, because the operator named it or it has existed
	denied   *denySet
	text     []byte // the file's content at the last read
	settled  bool   // true if denied holds exactly the entries of text
	err      error  // the error of the last read
	errorLog logThrottle
}

// A denySet is immutable. A new pointer tells its users that they must check their certificates again.
type denySet struct {
	entries map[DenyEntry]bool
	// digest returns the result of DenyList.Digest, which it computes on first use.
	digest func() []byte
}

func newDenySet(entries map[DenyEntry]bool) *denySet {
	return &denySet{entries, sync.OnceValue(func() []byte {
		var lines []string
		for e := range entries {
			lines = append(lines, e.String())
		}
		return digestSet(lines)
	})}
}

// OpenDenyList reads a deny list, and fails if the file is malformed or unreadable. If required is
// false, a file that does not exist yet counts as empty.
func OpenDenyList(path string, required bool, log *slog.Logger) (*DenyList, error) {
	l := &DenyList{path: path, required: required, log: log, denied: newDenySet(nil)}
	l.apply(os.ReadFile(path))
	if l.err != nil {
		return nil, l.err
	}
	l.reloader = secretfile.NewReloader("deny list "+path, RecheckInterval, l.reload)
	return l, nil
}

// Status returns the file's path, the number of entries in force, and what is wrong with the file.
func (l *DenyList) Status() (path string, entries int, err error) {
	if l == nil {
		return "", 0, nil
	}
	err = l.reloader.Read()
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.path, len(l.denied.entries), err
}

// Digest returns a hash of the entries in force, which does not depend on their order.
func (l *DenyList) Digest() []byte {
	if l == nil {
		return digestSet(nil)
	}
	return l.current().digest()
}

// current returns the entries in force.
func (l *DenyList) current() *denySet {
	if l == nil {
		return nil
	}
	_ = l.reloader.Read() // Status reports the error.
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.denied
}

// reload reads the file, logs what has changed, and returns what is wrong with the file.
func (l *DenyList) reload() error {
	text, err := os.ReadFile(l.path)
	l.mu.Lock()
	defer l.mu.Unlock()
	before, failed := l.denied, l.err != nil
	l.apply(text, err)
	switch {
	case l.err != nil && l.errorLog.shouldLog(l.err.Error(), time.Now()):
		l.log.Error("the deny list is invalid; its earlier entries and its valid lines stay in force", "err", l.err)
	case l.err == nil && (failed || l.denied != before):
		l.errorLog = logThrottle{}
		l.log.Info("deny list reloaded", "file", l.path, "entries", len(l.denied.entries))
	}
	return l.err
}

// apply takes in the result of a read of the file. The caller holds mu, or is the only user of l.
func (l *DenyList) apply(text []byte, err error) {
	if err != nil {
		if l.required || !errors.Is(err, fs.ErrNotExist) {
			l.err, l.text, l.settled = fmt.Errorf("deny list: %w", err), nil, false
		}
		return
	}
	unchanged := l.err == nil && bytes.Equal(text, l.text)
	if unchanged && l.settled {
		return
	}
	listed, err := ParseDenyList(text)
	if err != nil {
		err = fmt.Errorf("deny list %s: %w", l.path, err)
	}
	l.required, l.text, l.settled, l.err = true, text, unchanged, err
	entries := make(map[DenyEntry]bool)
	if !unchanged {
		maps.Copy(entries, l.denied.entries)
	}
	for _, e := range listed {
		entries[e] = true
	}
	if !maps.Equal(entries, l.denied.entries) {
		l.denied = newDenySet(entries)
	}
}

// A RevokedError reports a certificate that a deny list matches, directly or through an authority.
type RevokedError struct {
	Certificate *x509.Certificate // the end-entity certificate
	Entry       DenyEntry
}

func (e *RevokedError) Error() string {
	return fmt.Sprintf("the certificate is revoked: the deny list has the entry %q", e.Entry)
}

// filter returns the chains that contain no revoked certificate, or a *RevokedError if there is none.
func (s *denySet) filter(chains [][]*x509.Certificate) (valid [][]*x509.Certificate, err error) {
	if s == nil || len(s.entries) == 0 {
		return chains, nil
	}
	for _, chain := range chains {
		matching := Matches(chain)
		if i := slices.IndexFunc(matching, func(e DenyEntry) bool { return s.entries[e] }); i >= 0 {
			err = &RevokedError{chain[0], matching[i]}
		} else {
			valid = append(valid, chain)
		}
	}
	if len(valid) > 0 {
		return valid, nil
	}
	return nil, err
}

// Matches returns all entries that revoke a chain, which begins with its end-entity certificate.
func Matches(chain []*x509.Certificate) []DenyEntry {
	leaf := chain[0]
	all := []DenyEntry{{BySerial, leaf.SerialNumber.Text(16)}}
	// Some authorities print serial numbers in decimal, so that form matches too. A short decimal number does
	// not match, because it could be the hexadecimal serial number of another certificate.
	if decimal := leaf.SerialNumber.Text(10); len(decimal) >= 16 {
		all = append(all, DenyEntry{BySerial, decimal})
	}
	for _, name := range namesOf(leaf) {
		all = append(all, DenyEntry{ByName, strings.ToLower(name)})
	}
	for i, c := range chain {
		all = append(all, DenyEntry{ByFingerprint, Fingerprint(c)})
		if i+1 < len(chain) {
			for _, der := range issuedForms(c, chain[i+1]) {
				all = append(all, DenyEntry{ByFingerprint, fingerprint(der)})
			}
		}
	}
	return all
}

// namesOf returns the common name, the DNS names, the URIs and the email addresses of a certificate.
func namesOf(c *x509.Certificate) (names []string) {
	if c.Subject.CommonName != "" {
		names = append(names, c.Subject.CommonName)
	}
	names = append(names, c.DNSNames...)
	for _, u := range c.URIs {
		names = append(names, u.String())
	}
	return append(names, c.EmailAddresses...)
}

// Fingerprint returns the SHA-256 fingerprint of a certificate in lower-case hexadecimal.
func Fingerprint(c *x509.Certificate) string { return fingerprint(c.Raw) }

func fingerprint(der []byte) string {
	sum := sha256.Sum256(der)
	return hex.EncodeToString(sum[:])
}

// issuedForms returns the encodings in which the issuer may have issued c. A fingerprint covers bytes
// that the signature does not, so the holder of a certificate can change its fingerprint: by padding
// the outer structure, or by replacing the ECDSA signature (r, s) with the equally valid (r, -s).
func issuedForms(c, issuer *x509.Certificate) (forms [][]byte) {
	var outer struct {
		Body, Algorithm asn1.RawValue
		Signature       asn1.RawValue
	}
	if _, err := asn1.Unmarshal(c.Raw, &outer); err != nil {
		return nil
	}
	signatures := [][]byte{c.Signature}
	if key, ok := issuer.PublicKey.(*ecdsa.PublicKey); ok {
		var sig struct{ R, S *big.Int }
		if _, err := asn1.Unmarshal(c.Signature, &sig); err == nil {
			sig.S.Sub(key.Params().N, sig.S)
			negated, _ := asn1.Marshal(sig) // two integers can always be encoded
			signatures = append(signatures, negated)
		}
	}
	for _, sig := range signatures {
		outer.Signature = asn1.RawValue{Tag: asn1.TagBitString, Bytes: append([]byte{0}, sig...)}
		der, _ := asn1.Marshal(outer) // raw values can always be encoded
		forms = append(forms, der)
	}
	return forms
}
