// Package pki holds the certificates of one process. It reads them from files,
// reads them again when the files change, and reports early what will not work.
package pki

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"time"
)

// Files names the PEM files of one process: its certificate with any
// intermediate ones after it, the key of the certificate, and the authorities
// that it trusts.
type Files struct{ Cert, Key, CA string }

// Validate reads the files and reports all problems at once.
func (f Files) Validate() error {
	_, err := f.read()
	return err
}

// ValidateNode does the same for a node. Its certificate must be valid now, for
// servers and clients, and for this DNS name.
func (f Files) ValidateNode(name string) error {
	id, err := f.read()
	if err != nil {
		return err
	}
	return id.checkNode(f, name, time.Now())
}

// Open reads the files. Configurations and credentials made from the result use
// new files as they change.
func (f Files) Open(log *slog.Logger) (*TLS, error) { return f.open("", log) }

// OpenNode does the same for a node, see ValidateNode. If new files would not
// work for the node, it keeps the old certificates and logs why.
func (f Files) OpenNode(name string, log *slog.Logger) (*TLS, error) { return f.open(name, log) }

func (f Files) open(name string, log *slog.Logger) (*TLS, error) {
	t := &TLS{files: f, name: name, log: cmp.Or(log, slog.New(slog.DiscardHandler))}
	if _, err := t.Reload(); err != nil {
		return nil, err
	}
	return t, nil
}

// identity is the content of the files.
type identity struct {
	cert tls.Certificate
	ca   *x509.CertPool
	ends []End
}

func (f Files) read() (*identity, error) {
	var id identity
	var errs [2]error
	if f.Cert == "" || f.Key == "" {
		errs[0] = errors.New("TLS needs a certificate and its key")
	} else if id.cert, errs[0] = tls.LoadX509KeyPair(f.Cert, f.Key); errs[0] != nil {
		errs[0] = fmt.Errorf("certificate %s with key %s: %w", f.Cert, f.Key, errs[0])
	}
	if id.ca, errs[1] = ReadPool(f.CA); errs[1] != nil {
		errs[1] = fmt.Errorf("authority %q: %w", f.CA, errs[1])
	}
	if err := errors.Join(errs[:]...); err != nil {
		return nil, err
	}
	id.ends = id.endings(time.Now())
	return &id, nil
}

// ReadPool reads the authorities in a file.
func ReadPool(path string) (*x509.CertPool, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM(text) {
		return nil, errors.New("no certificate in it")
	}
	return pool, nil
}

// stamps tell whether the files changed since they were read.
type stamps [3]os.FileInfo

func (f Files) stat() (s stamps, err error) {
	for i, path := range []string{f.Cert, f.Key, f.CA} {
		var e error
		s[i], e = os.Stat(path)
		err = errors.Join(err, e)
	}
	return s, err
}

// same compares more than the time: files may be replaced by ones of the same
// age, and twice within the resolution of the clock.
func (s stamps) same(o stamps) bool {
	for i := range s {
		if o[i] == nil || !os.SameFile(s[i], o[i]) || !s[i].ModTime().Equal(o[i].ModTime()) || s[i].Size() != o[i].Size() {
			return false
		}
	}
	return true
}
