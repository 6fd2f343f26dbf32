package rpc

import (
	"context"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/pki"
)

// accessService serves tkcoord.v1.Access.
type accessService struct {
	tkcoordv1.UnimplementedAccessServer
	*backend
	// listeners is Config.Listeners.
	listeners []*tkcoordv1.Listener
}

// Refused lists the requests that this node has refused or, in lenient mode, would have refused, and
// the handshakes that have failed.
func (a *accessService) Refused(context.Context, *tkcoordv1.RefusedRequest) (*tkcoordv1.RefusedResponse, error) {
	res := &tkcoordv1.RefusedResponse{NodeId: a.node.ID(), Refusals: a.guard.Refusals()}
	for _, e := range a.node.Handshakes().Entries() {
		res.Handshakes = append(res.Handshakes, &tkcoordv1.FailedHandshake{
			Listener: string(e.Listener), Cause: string(e.Cause), Address: e.Address, Name: e.Name, Reason: e.Reason(),
			Count: e.Count, LastMs: e.Last.UnixMilli(),
		})
	}
	return res, nil
}

// maxCertificatesListed bounds the response of Access.Certificates.
const maxCertificatesListed = 10_000

// Certificates lists the certificates of this node's clients, and the state of its deny list.
func (a *accessService) Certificates(context.Context, *tkcoordv1.CertificatesRequest) (*tkcoordv1.CertificatesResponse, error) {
	all := a.guard.Certificates()
	listed := min(len(all), maxCertificatesListed)
	var denyList *pki.DenyList
	if t := a.node.TLS(); t != nil {
		denyList = t.DenyList()
	}
	path, entries, err := denyList.Status()
	res := &tkcoordv1.CertificatesResponse{
		NodeId: a.node.ID(), Certificates: all[:listed], Omitted: int64(len(all) - listed),
		DenyListPath: wire.ValidUTF8(path), DenyListEntries: int64(entries),
	}
	if err != nil {
		res.DenyListError = wire.ValidUTF8(err.Error())
	}
	return res, nil
}

// maxRulesListed bounds the rules in the response of Access.Diagnostics.
const maxRulesListed = 100

// Diagnostics describes this node's certificates, keys, disk and backups, and the Envoy rules whose reservations expire. It needs no
// leader.
func (a *accessService) Diagnostics(context.Context, *tkcoordv1.DiagnosticsRequest) (*tkcoordv1.DiagnosticsResponse, error) {
	node := a.node.Status()
	res := &tkcoordv1.DiagnosticsResponse{
		Listeners: a.listeners, RolesEnforced: !a.guard.IsLenient(), GossipKeys: a.node.GossipKeyFingerprints(),
		DiskSizeBytes: node.Disk.Size, DiskAvailableBytes: node.Disk.Available, DiskNeededBytes: node.Disk.Needed,
		LastBackupMs: int64(max(node.LastBackup, a.services.Auditor().LastBackup())),
	}
	var expiring []fsm.ExpiringRule
	a.node.Replica().Query(func(m *fsm.Machine) { expiring = m.ExpiringRules() })
	for _, x := range expiring[:min(len(expiring), maxRulesListed)] {
		res.ExpiringRules = append(res.ExpiringRules, &tkcoordv1.ExpiringRule{
			Domain: x.Domain, Entries: wire.ValidUTF8(x.Descriptor), Policy: x.Policy, Expired: int64(x.Expired), Ended: int64(x.Ended),
		})
	}
	t := a.node.TLS()
	if t == nil {
		return res, nil
	}
	for _, e := range t.Expiries() {
		res.Certificates = append(res.Certificates, &tkcoordv1.CertificateExpiry{
			Certificate: e.Certificate, ExpiresMs: e.At.UnixMilli(), WarnMs: e.WarnAt.UnixMilli(),
		})
	}
	res.ExpiringCallers = a.guard.ExpiringCallers()
	if err := t.CheckPrivateKey(); err != nil {
		res.ExposedKey = wire.ValidUTF8(err.Error())
	}
	return res, nil
}
