package handshake

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"strings"

	"github.com/tkcoord/tkcoord/internal/security/pki"
)

// A Cause says why a handshake failed. It is the value of a metric label.
type Cause string

// These are the causes. The map advice explains each of them.
const (
	Plaintext          Cause = "plaintext"
	UnexpectedTLS      Cause = "unexpected_tls"
	TLSVersion         Cause = "tls_version"
	NoCertificate      Cause = "no_certificate"
	UnknownAuthority   Cause = "unknown_authority"
	Expired            Cause = "expired"
	Revoked            Cause = "revoked"
	InvalidCertificate Cause = "invalid_certificate"
	RejectedByPeer     Cause = "rejected_by_peer"
	WrongProtocol      Cause = "wrong_protocol"
	WrongKey           Cause = "wrong_key"
	WrongCluster       Cause = "wrong_cluster"
	OverLimit          Cause = "over_limit"
	Other              Cause = "other"
)

// advice tells an operator what a cause means, and what to change.
var advice = map[Cause]string{
	Plaintext:     "the peer does not use TLS, which this listener requires: configure TLS and a certificate or token at the peer",
	UnexpectedTLS: "the peer uses TLS, and this listener does not: turn TLS on here, or off at the peer",
	TLSVersion:    "the peer does not offer TLS 1.3: enable it, in Envoy with tls_maximum_protocol_version: TLSv1_3",
	NoCertificate: "the peer sent no client certificate: give it one from an authority in this node's --tls-ca",
	UnknownAuthority: "the peer's certificate is from an unknown authority: issue one from an authority in --tls-ca, " +
		"or, if the peer is a region, pass its authority to tkcoord region add",
	Expired:            "the peer's certificate has expired or is not valid yet: renew it, or correct this node's clock",
	Revoked:            "the peer's certificate is on the deny list: issue a new one if the peer is legitimate",
	InvalidCertificate: "the peer's certificate is not valid for client authentication: issue one with tkcoord cert",
	RejectedByPeer: "the peer broke off the handshake, because this node was too slow or because it rejects this node's certificate: " +
		"if this goes on, check that it trusts the authority and dials a name in the certificate",
	WrongProtocol: "the peer speaks another protocol: check the port that it dials; " +
		"Envoy needs http2_protocol_options and, with TLS, alpn_protocols: [h2]",
	WrongKey:     "the peer has another gossip key, or only one side has a key: give all nodes the same --gossip-key-file",
	WrongCluster: "the peer belongs to another cluster or expects another node here: check its --cluster, --join and --data",
	OverLimit: "the node closed the connection before the peer had authenticated, because a bound on such connections was reached: " +
		"block the address if it is not one of your callers, and otherwise make the caller reuse its connections",
	Other: "the handshake failed",
}

// causesByText recognizes the errors for which crypto/tls and gRPC have no type.
var causesByText = []struct {
	text  string
	cause Cause
}{
	{"didn't provide a certificate", NoCertificate},
	{"unsupported versions", TLSVersion},
	{"application protocol", WrongProtocol},
	{"ALPN", WrongProtocol},
	// OpenSSL does not encrypt the alert with which it rejects a server's certificate.
	{"bad record MAC", RejectedByPeer},
}

// causeOf classifies the error of a server's TLS handshake. cert is the peer's unverified
// certificate, or nil if the error does not include it.
func causeOf(err error) (_ Cause, cert *x509.Certificate) {
	if failed, ok := errors.AsType[*tls.CertificateVerificationError](err); ok && len(failed.UnverifiedCertificates) > 0 {
		cert = failed.UnverifiedCertificates[0]
	}
	if revoked, ok := errors.AsType[*pki.RevokedError](err); ok {
		return Revoked, revoked.Certificate
	}
	if _, ok := errors.AsType[x509.UnknownAuthorityError](err); ok {
		return UnknownAuthority, cert
	}
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok && invalid.Reason == x509.Expired {
		return Expired, cert
	}
	if cert != nil {
		return InvalidCertificate, cert
	}
	if _, ok := errors.AsType[tls.RecordHeaderError](err); ok {
		return Plaintext, nil
	}
	for _, known := range causesByText {
		if strings.Contains(err.Error(), known.text) {
			return known.cause, nil
		}
	}
	// An OpError is the peer's TLS alert, or a reset of the connection.
	if op, ok := errors.AsType[*net.OpError](err); ok && !op.Timeout() && op.Op != "local error" ||
		errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return RejectedByPeer, nil
	}
	return Other, nil
}

// nameOf returns the name that a certificate claims, or "" if cert is nil. For a node it is the DNS
// name, which includes the node's cluster.
func nameOf(cert *x509.Certificate) string {
	if cert == nil {
		return ""
	}
	for _, name := range cert.DNSNames {
		if strings.HasSuffix(name, ".tkcoord") {
			return name
		}
	}
	return cert.Subject.CommonName
}
