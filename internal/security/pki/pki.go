// Package pki manages the TLS certificates of one process. It loads them from files, reloads them
// when the files change, and reports unusable certificates before a connection fails.
package pki

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/secretfile"
)

// Files names the PEM files of one process: its certificate followed by any intermediates, the
// certificate's private key, and the certificate authorities (CAs) that it trusts.
type Files struct{ Cert, Key, CA string }

// Validate reads the files and reports all problems at once.
func (f Files) Validate() error {
	_, err := f.read(false)
	return err
}

// ValidateNode is like Validate, for a node. In addition, the certificate must be valid now, must
// allow both server and client authentication, and must have the given DNS name.
func (f Files) ValidateNode(name string) error {
	id, err := f.read(false)
	if err != nil {
		return err
	}
	return id.checkNode(f, name, time.Now())
}

// A ValidityError means that a node's certificate has expired or is not valid yet.
type ValidityError struct{ error }

// Open loads the files. Configurations and credentials created from the result pick up later
// changes to the files.
func (f Files) Open(log *slog.Logger) (*TLS, error) { return (&TLS{files: f}).open(log) }

// OpenNode is like Open, but applies the checks of ValidateNode. If changed files fail those
// checks, the node keeps its old certificates and logs the reason.
func (f Files) OpenNode(name string, log *slog.Logger) (*TLS, error) {
	return (&TLS{files: f, name: name}).open(log)
}

// OpenServer is like Open for an ordinary server certificate, which may come from any authority. The certificate must be valid now, and
// must allow server authentication. f.CA is ignored, and a listener that uses the result asks no client for a certificate.
func (f Files) OpenServer(log *slog.Logger) (*TLS, error) {
	return (&TLS{files: Files{Cert: f.Cert, Key: f.Key}, isServerOnly: true}).open(log)
}

// IsServerOnly reports whether t is a result of OpenServer.
func (t *TLS) IsServerOnly() bool { return t.isServerOnly }

func (t *TLS) open(log *slog.Logger) (*TLS, error) {
	f := t.files
	t.log = cmp.Or(log, slog.New(slog.DiscardHandler))
	if _, err := t.Reload(); err != nil {
		return nil, err
	}
	t.reloader = secretfile.NewReloader(f.Cert, RecheckInterval, t.reloadAndLog)
	t.authoritiesChecker = secretfile.NewChecker("authority "+f.CA, t.checkAuthorities)
	t.certificateChecker = secretfile.NewChecker("certificate "+f.Cert+" with key "+f.Key, t.checkCertificate)
	t.keyModeChecker = secretfile.NewChecker(f.Key, func() error { return CheckPrivate(f.Key) })
	return t, nil
}

// identity is the content of the files.
type identity struct {
	cert     tls.Certificate
	ca       *x509.CertPool
	caDigest []byte // see TLS.DigestAuthorities
	expiries []Expiry
}

// readChecked reads the files, and checks that they suit t's use.
func (t *TLS) readChecked() (*identity, error) {
	id, err := t.files.read(t.isServerOnly)
	switch {
	case err != nil:
		return nil, err
	case t.isServerOnly:
		return id, id.checkServer(t.files, time.Now())
	case t.name != "":
		return id, id.checkNode(t.files, t.name, time.Now())
	}
	return id, nil
}

// read reads the files. If trustsNobody is true, it does not read f.CA.
func (f Files) read(trustsNobody bool) (*identity, error) {
	id := identity{ca: x509.NewCertPool()}
	var errs [2]error
	if f.Cert == "" || f.Key == "" {
		errs[0] = errors.New("TLS needs a certificate and its key")
	} else {
		id.cert, errs[0] = tls.LoadX509KeyPair(f.Cert, f.Key)
		if errs[0] != nil {
			errs[0] = fmt.Errorf("certificate %s with key %s: %w", f.Cert, f.Key, errs[0])
		}
	}
	if !trustsNobody {
		id.ca, id.caDigest, errs[1] = readAuthorities(f.CA)
	}
	if err := errors.Join(errs[:]...); err != nil {
		return nil, err
	}
	id.expiries = id.findExpiries(time.Now())
	return &id, nil
}

// readAuthorities is like ReadPool, but also returns the result of TLS.DigestAuthorities, and names the file in its error.
func readAuthorities(path string) (_ *x509.CertPool, digest []byte, _ error) {
	pool, text, err := readPool(path)
	if err != nil {
		return nil, nil, fmt.Errorf("authority %q: %w", path, err)
	}
	var fingerprints []string
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		fingerprints = append(fingerprints, fingerprint(block.Bytes))
	}
	return pool, digestSet(fingerprints), nil
}

// ReadPool reads a PEM file of CA certificates. It fails if any of them is truncated or cannot be decoded.
func ReadPool(path string) (*x509.CertPool, error) {
	pool, _, err := readPool(path)
	return pool, err
}

func readPool(path string) (_ *x509.CertPool, text []byte, _ error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, nil, err
	}
	pool := x509.NewCertPool()
	blocks, certificates := 0, 0
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		blocks++
		if block.Type != "CERTIFICATE" {
			continue
		}
		certificates++
		c, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, nil, fmt.Errorf("certificate %d in it: %w", certificates, err)
		}
		pool.AddCert(c)
	}
	if certificates == 0 {
		return nil, nil, errors.New("no certificate in it")
	}
	// pem.Decode skips a damaged block, so look for boundaries that belong to no decoded block, and for one that is cut off.
	const begin, end = "-----BEGIN ", "-----END "
	trimmed := bytes.TrimSpace(text)
	isCutOff := bytes.HasPrefix([]byte(begin), trimmed[bytes.LastIndexByte(trimmed, '\n')+1:])
	if isCutOff || bytes.Count(text, []byte(begin)) != blocks || bytes.Count(text, []byte(end)) != blocks {
		return nil, nil, errors.New("a certificate in it is truncated or is not valid PEM")
	}
	return pool, text, nil
}

// fileInfos holds the metadata of the three files, to detect changes since they were read.
type fileInfos [3]os.FileInfo

func (f Files) stat() (s fileInfos, err error) {
	for i, path := range []string{f.Cert, f.Key, cmp.Or(f.CA, f.Cert)} { // A server certificate has no CA file.
		var e error
		s[i], e = os.Stat(path)
		err = errors.Join(err, e)
	}
	return s, err
}

// same reports whether the files are unchanged. It compares file identity and size as well as the
// modification time, because a file may be replaced by one with the same timestamp, or twice within
// the timestamp's resolution.
func (s fileInfos) same(o fileInfos) bool {
	for i := range s {
		if o[i] == nil || !os.SameFile(s[i], o[i]) || !s[i].ModTime().Equal(o[i].ModTime()) || s[i].Size() != o[i].Size() {
			return false
		}
	}
	return true
}
