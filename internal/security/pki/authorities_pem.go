package pki

import (
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"strings"
)

// ParseAuthorities parses PEM-encoded CA certificates. It rejects any other PEM block, so that a
// private key cannot end up in the Raft log.
func ParseAuthorities(text string) (all []*x509.Certificate, err error) {
	for rest := []byte(text); strings.TrimSpace(string(rest)) != ""; {
		var block *pem.Block
		block, rest = pem.Decode(rest)
		if block == nil || block.Type != "CERTIFICATE" {
			return nil, fmt.Errorf("data that is not a certificate after %d certificates", len(all))
		}
		c, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, err
		}
		if !c.IsCA {
			return nil, fmt.Errorf("the certificate of %q", c.Subject.CommonName)
		}
		all = append(all, c)
	}
	return all, nil
}
