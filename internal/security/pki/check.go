package pki

import (
	"crypto/sha256"
	"crypto/x509"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
	"time"
)

// checkNode returns an error if a node with the given DNS name could not work with this
// certificate. Without the check, its peers would reject the node, and the reason would appear only
// in their logs.
func (id *identity) checkNode(f Files, name string, now time.Time) error {
	leaf := id.cert.Leaf
	if !slices.Contains(leaf.DNSNames, name) {
		return fmt.Errorf("certificate %s is for %s, and this node needs one for %s: name the file of this node, or issue one",
			f.Cert, names(leaf), name)
	}
	if err := id.checkValidity(f, now); err != nil {
		return err
	}
	if _, err := id.chains(now, x509.ExtKeyUsageAny); err != nil {
		return fmt.Errorf("certificate %s was not issued by an authority in %s: put that authority there, "+
			"or issue the certificate by one that is (%w)", f.Cert, f.CA, err)
	}
	for usage, text := range map[x509.ExtKeyUsage]string{x509.ExtKeyUsageServerAuth: "server", x509.ExtKeyUsageClientAuth: "client"} {
		if _, err := id.chains(now, usage); err != nil {
			return fmt.Errorf("certificate %s is not for %s authentication: issue one that is for server and client authentication",
				f.Cert, text)
		}
	}
	return nil
}

// checkServer returns an error if clients would refuse the certificate, whichever authorities they trust.
func (id *identity) checkServer(f Files, now time.Time) error {
	usages := id.cert.Leaf.ExtKeyUsage
	isForServers := len(usages) == 0 || slices.Contains(usages, x509.ExtKeyUsageServerAuth) || slices.Contains(usages, x509.ExtKeyUsageAny)
	if !isForServers {
		return fmt.Errorf("certificate %s is not for server authentication: issue one that is", f.Cert)
	}
	return id.checkValidity(f, now)
}

// checkValidity returns a ValidityError if the certificate is not valid at now.
func (id *identity) checkValidity(f Files, now time.Time) error {
	switch leaf := id.cert.Leaf; {
	case now.After(leaf.NotAfter):
		return ValidityError{fmt.Errorf("certificate %s expired at %s: issue a new one", f.Cert, formatTime(leaf.NotAfter))}
	case now.Before(leaf.NotBefore):
		return ValidityError{fmt.Errorf("certificate %s is not valid until %s, and this machine's clock shows %s: set the clock, "+
			"or issue one that is valid now", f.Cert, formatTime(leaf.NotBefore), formatTime(now))}
	}
	return nil
}

// chains returns the verified chains from the certificate to the trusted certificate authorities.
func (id *identity) chains(now time.Time, usage x509.ExtKeyUsage) ([][]*x509.Certificate, error) {
	opts := x509.VerifyOptions{Roots: id.ca, Intermediates: x509.NewCertPool(), CurrentTime: now, KeyUsages: []x509.ExtKeyUsage{usage}}
	for _, der := range id.cert.Certificate[1:] {
		if c, err := x509.ParseCertificate(der); err == nil {
			opts.Intermediates.AddCert(c)
		}
	}
	return id.cert.Leaf.Verify(opts)
}

func names(c *x509.Certificate) string {
	if len(c.DNSNames) == 0 {
		return "no DNS name"
	}
	return strings.Join(c.DNSNames, ", ")
}

func formatTime(t time.Time) string { return t.UTC().Format(time.RFC3339) }

// CheckPrivate returns an error if every user of the machine may read or write the file at path.
// Access for the group is allowed, because services and Kubernetes volumes often rely on it.
func CheckPrivate(path string) error {
	info, err := os.Stat(path)
	if err != nil || runtime.GOOS == "windows" || info.Mode().Perm()&0o006 == 0 {
		return nil //nolint:nilerr // Whoever reads the file reports that it is missing.
	}
	return fmt.Errorf("every user of the machine has access to %s (mode %04o): run chmod o-rw on it", path, info.Mode().Perm())
}

// CheckPrivateKey is CheckPrivate for t's key file.
func (t *TLS) CheckPrivateKey() error { return t.keyModeChecker.Read() }

// The following methods check t's files as they are on disk now. A running process keeps its old certificates while the files are
// unusable, but would not start with those files.

// CheckAuthorities returns what is wrong with the CA file.
func (t *TLS) CheckAuthorities() error { return t.authoritiesChecker.Read() }

func (t *TLS) checkAuthorities() error {
	if t.isServerOnly {
		return nil
	}
	_, _, err := readAuthorities(t.files.CA)
	return err
}

// CheckCertificate returns what is wrong with the certificate and its key. It returns nil while CheckAuthorities fails.
func (t *TLS) CheckCertificate() error {
	if err := t.certificateChecker.Read(); err != nil && t.CheckAuthorities() == nil {
		return err
	}
	return nil
}

func (t *TLS) checkCertificate() error {
	id, err := t.readChecked()
	if err != nil {
		return err
	}
	return t.denyList.checkOwn(t.files.Cert, id.cert.Leaf)
}

// CheckDenyList returns what is wrong with the deny list.
func (t *TLS) CheckDenyList() error {
	_, _, err := t.denyList.Status()
	return err
}

// DigestAuthorities returns a hash of the authorities that t trusts, which does not depend on their order.
func (t *TLS) DigestAuthorities() []byte { return t.identity().caDigest }

// Certificate returns the certificate that t presents in new connections.
func (t *TLS) Certificate() *x509.Certificate { return t.identity().cert.Leaf }

// Fingerprint returns the fingerprint of t's Certificate, or "" if t is nil.
func (t *TLS) Fingerprint() string {
	if t == nil {
		return ""
	}
	return Fingerprint(t.Certificate())
}

// DescribeIssuer returns the common name of the authority that has issued c, with the first digits of its key ID. Those tell an
// authority from its replacement, which usually has the same name.
func DescribeIssuer(c *x509.Certificate) string {
	return strings.TrimSpace(fmt.Sprintf("%s %.4x", c.Issuer.CommonName, c.AuthorityKeyId))
}

// digestSet returns a hash of a set of strings that have no line breaks. It may reorder them.
func digestSet(all []string) []byte {
	slices.Sort(all)
	sum := sha256.Sum256([]byte(strings.Join(slices.Compact(all), "\n")))
	return sum[:]
}
