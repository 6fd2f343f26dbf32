package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

const (
	// maxBackupAge leaves a daily backup two hours to be late, like the alert TkcoordBackupOld.
	maxBackupAge = 26 * time.Hour
	// recentRefusal is how long a refused caller or a failed handshake counts as a current problem.
	recentRefusal = guard.RecentRefusal
	// maxRefusalFindings bounds the findings about refused callers.
	maxRefusalFindings = 5
	// diskWarningFactor is the multiple of its needs below which a node's free space gets a warning,
	// as in the alert TkcoordDiskSpaceLow.
	diskWarningFactor = 4
)

// A nodeFacts is what one node has reported about itself.
type nodeFacts struct {
	*tkcoordv1.StatusResponse
	*tkcoordv1.DiagnosticsResponse
	// The node's wall clock is between minOffset and maxOffset ahead of this machine's.
	minOffset, maxOffset time.Duration
}

func (n *nodeFacts) wall() time.Time { return time.UnixMilli(n.WallMs) }

// examineCluster runs all checks of a cluster. It returns false if no node has reported its status.
func (d *diagnosis) examineCluster(ctx context.Context, c *client) bool {
	results, err := statusOfAll(ctx, c)
	if failed, ok := errors.AsType[*unavailableError](err); ok {
		for i, err := range failed.errors {
			if c := health.OfFailedConnection(failed.addrs[i], err); health.IsExpiry(err) {
				d.addCondition(c)
			} else {
				d.addError(checkConnection, c.NodeId, err, sentence(c.Advice))
			}
		}
		return false
	}
	if err != nil {
		d.addError(checkConnection, "", err, "Use a certificate or a token with the role reader or operator: tkcoord cert reader NAME.")
		return false
	}
	r := newStatusReport(results)
	d.examineStatus(r)
	d.examineVersions(r)
	d.examineFacts(d.gatherFacts(ctx, c, results, r), r)
	d.examineRefusals(ctx, c, results)
	return true
}

// examineFacts runs the checks that need more than the status of the nodes.
func (d *diagnosis) examineFacts(nodes []*nodeFacts, r *statusReport) {
	if len(nodes) == 0 {
		return
	}
	d.examineClocks(nodes)
	d.examineCertificates(nodes)
	d.examineAccess(nodes)
	if !r.isStandalone {
		d.examineGossipKeys(nodes)
	}
	d.examineDisks(nodes)
	d.examineBackups(nodes, r)
	d.examineEnvoyRules(nodes, r)
}

// examineEnvoyRules reports the rules whose reservations mostly expire. All nodes have the same counts unless they are behind, so it
// believes the leader if that has answered.
func (d *diagnosis) examineEnvoyRules(nodes []*nodeFacts, r *statusReport) {
	leader := slices.IndexFunc(nodes, func(n *nodeFacts) bool { return r.Leader != nil && n.NodeId == r.Leader.NodeID })
	for _, x := range nodes[max(0, leader)].ExpiringRules {
		summary := fmt.Sprintf("%d of the last %d reservations of the rule %q in the domain %q have expired under the policy %s",
			x.Expired, x.Ended, x.Entries, x.Domain, x.Policy)
		d.warn(checkEnvoy, "", summary, "Envoy must send the descriptor "+policy.ReservationKey+" with apply_on_stream_done, and each "+
			"stream must end before its reservation does; see docs/developers/llm-gateways.md.")
	}
}

// gatherFacts requests the diagnostics of each node of the cluster that has reported its status.
func (d *diagnosis) gatherFacts(ctx context.Context, c *client, results []statusResult, r *statusReport) (nodes []*nodeFacts) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	facts, errs := make([]*nodeFacts, len(results)), make([]error, len(results))
	var requests sync.WaitGroup
	for i, s := range results {
		first := slices.IndexFunc(results, func(o statusResult) bool { return !r.isForeign(o) && o.res.GetNodeId() == s.res.GetNodeId() })
		if s.res != nil && first == i { // A node may have been queried at two addresses.
			requests.Go(func() { facts[i], errs[i] = factsOf(ctx, c, s.addr) })
		}
	}
	requests.Wait()
	for i, n := range facts {
		if errs[i] != nil {
			d.addError(checkConnection, results[i].res.NodeId, errs[i], "The node was not checked in full. Run the command again.")
		} else if n != nil {
			nodes = append(nodes, n)
		}
	}
	slices.SortFunc(nodes, func(a, b *nodeFacts) int { return cmp.Compare(a.NodeId, b.NodeId) })
	return nodes
}

func factsOf(ctx context.Context, c *client, addr string) (*nodeFacts, error) {
	l, err := c.connection(ctx, addr)
	if err != nil {
		return nil, err
	}
	diagnostics, err := tkcoordv1.NewAccessClient(l.conn).Diagnostics(ctx, &tkcoordv1.DiagnosticsRequest{})
	if err != nil {
		return nil, describeRPCError(err)
	}
	sent := time.Now()
	s := statusOf(ctx, c, addr)
	if s.err != nil {
		return nil, s.err
	}
	wall := time.UnixMilli(s.res.WallMs)
	return &nodeFacts{s.res, diagnostics, time.Until(wall), wall.Sub(sent)}, nil
}

// checksByCause has the check under which the conditions with a cause are reported, unless that is
// checkNodes.
var checksByCause = map[health.Cause]string{
	health.NoQuorum: checkQuorum, health.Alarm: checkAlarms, health.RecoveryHold: checkHolds, health.CertificateExpired: checkCertificates,
	health.DisksFull: checkDisk, health.DiskLow: checkDisk, health.ClockCatchingUp: checkClocks, health.ClockLag: checkClocks,
	health.Drained: checkParents, health.RegionNotReady: checkParents, health.ParentMismatch: checkParents,
	health.ParentUnreachable: checkParents, health.ParentNotJoined: checkParents, health.RegionApplicant: checkParents,
	health.RegionCopy: checkParents, health.RegionAwaited: checkHolds, health.DiskSlow: checkDisk,
	health.MemoryLow: checkMemory, health.StateFull: checkMemory, health.StateNearlyFull: checkMemory,
	health.PaidReserveLow: checkMemory, health.TooManyKeys: checkMemory, health.JoinRefused: checkMemory,
	health.CertificateMismatch: checkCertificates, health.FileInvalid: checkFiles, health.FileDiffers: checkFiles,
	health.PolicyFileRefused: checkFiles, health.BackupFailed: checkBackups, health.RolledBack: checkBackups,
	health.JournalMissing: checkJournal, health.JournalFailed: checkJournal, health.JournalGap: checkJournal,
	health.SiteCritical: checkSites,
}

// defaultAdvice has the advice of each check for a condition that has none of its own.
var defaultAdvice = map[string]string{
	checkNodes:   "see the node's log, and docs/operators/troubleshooting.md",
	checkAlarms:  "see Alarms in docs/reference/conditions.md",
	checkClocks:  "wait a few seconds; if this lasts, check that the leader reaches the gRPC ports of the other nodes",
	checkParents: "see tkcoord region status here and tkcoord doctor refused at the parent, and docs/operators/regions.md",
}

func (d *diagnosis) addCondition(c *health.Condition) {
	check := cmp.Or(checksByCause[health.Cause(c.Cause)], checkNodes)
	f := finding{Check: check, Severity: severityFail, Node: c.NodeId, Summary: c.Summary}
	f.Advice = sentence(cmp.Or(c.Advice, defaultAdvice[check], defaultAdvice[checkNodes]))
	if c.Warning {
		f.Severity = severityWarn
	}
	d.add(f)
}

// examineStatus turns the conditions that tkcoord status shows into findings.
func (d *diagnosis) examineStatus(r *statusReport) {
	d.examineQuorum(r)
	for _, c := range r.health {
		d.addCondition(c)
	}
	if r.ClusterID == "" {
		return
	}
	if r.Leader != nil {
		d.pass(checkNodes, "all members answer and serve")
		d.examineSites(r)
	}
	if r.State != nil {
		d.pass(checkMemory, "the state takes "+r.stateText)
	}
	d.pass(checkFiles, "no reloaded file is invalid, or differs between nodes")
	d.pass(checkAlarms, "none is raised")
	d.pass(checkHolds, "no policy is on a recovery hold")
	d.pass(checkParents, "no problem with a parent or a region")
}

// examineSites warns about a cluster that has nodes at several sites, and yet does not survive the loss of each. A cluster at one site is
// not meant to, and a root with regions has a condition for this.
func (d *diagnosis) examineSites(r *statusReport) {
	if r.SiteSurvival == nil {
		return
	}
	sites := make(map[string]bool)
	for _, m := range r.Members {
		if m.Site != "" {
			sites[m.Site] = true
		}
	}
	needsOwnWarning := len(sites) > 1 && !r.health.Has(health.SiteCritical)
	if s := r.SiteSurvival; !s.Survives && needsOwnWarning {
		d.warn(checkSites, "", s.Summary, sentence(s.Advice))
		return
	}
	d.pass(checkSites, r.sitesText())
}

func (d *diagnosis) examineQuorum(r *statusReport) {
	if r.Leader == nil {
		return
	}
	voters := 0
	for _, m := range r.Members {
		if m.Role != jsonv1.RoleNonVoter {
			voters++
		}
	}
	switch {
	case r.isStandalone:
		d.pass(checkQuorum, r.Leader.NodeID+" runs standalone")
	case voters == 1:
		d.warn(checkQuorum, "", "there is only one voter, so the cluster stops when that node does",
			"Add two nodes, or start this one with --standalone if one node is meant.")
	case voters%2 == 0:
		d.warn(checkQuorum, "", fmt.Sprintf("%d voters survive no more failures than %d would", voters, voters-1),
			"Add a node, or remove one with tkcoord operator member remove.")
	}
	d.pass(checkQuorum, fmt.Sprintf("%s leads %d voters", r.Leader.NodeID, voters))
}

func (d *diagnosis) examineVersions(r *statusReport) {
	nodes, formats := make(map[string][]string), []uint32(nil)
	for _, m := range r.Members {
		formats = append(formats, m.LogVersion)
		if m.Node != nil && m.Version != "" {
			nodes[m.Version] = append(nodes[m.Version], m.NodeID)
		}
	}
	var releases []string
	for _, version := range slices.Sorted(maps.Keys(nodes)) {
		releases = append(releases, version+" on "+strings.Join(nodes[version], ", "))
	}
	switch {
	case len(releases) == 0:
	case len(releases) > 1:
		d.warn(checkVersions, "", "the nodes run different releases: "+strings.Join(releases, "; "),
			"Finish the upgrade one node at a time; see Upgrading in docs/operators/operations.md.")
	case r.ClusterVersion > 0 && slices.Min(formats) > r.ClusterVersion:
		d.warn(checkVersions, "", fmt.Sprintf("the cluster version is %d, and all nodes support %d", r.ClusterVersion, slices.Min(formats)),
			"Once you will not roll back, run tkcoord operator raise-version.")
	default:
		d.pass(checkVersions, releases[0])
	}
}

// examineClocks compares the nodes' wall clocks with their median, and the median with this machine's
// clock. It reports only differences that the time for the requests cannot explain.
func (d *diagnosis) examineClocks(nodes []*nodeFacts) {
	sorted := slices.SortedFunc(slices.Values(nodes), func(a, b *nodeFacts) int { return cmp.Compare(a.minOffset, b.minOffset) })
	median := sorted[(len(sorted)-1)/2]
	for _, n := range nodes {
		if lag := certainLag(n, median); lag.Abs() > health.MaxClockLag {
			d.warn(checkClocks, n.NodeId, "its wall clock is "+health.DescribeLag(lag)+" that of "+median.NodeId,
				"Repair NTP on the machine that is wrong; chronyc tracking shows its state. No restart is needed.")
		}
	}
	if lag := certainLag(median, &nodeFacts{}); lag.Abs() > 5*health.MaxClockLag {
		d.warn(checkClocks, "", "the nodes' wall clocks are "+health.DescribeLag(lag)+" this machine's", "Check NTP here and on the nodes.")
	}
	d.pass(checkClocks, "the wall clocks agree")
}

// certainLag returns the least amount by which the wall clock of n is behind that of other. It is
// negative if the clock is ahead.
func certainLag(n, other *nodeFacts) time.Duration {
	return (max(0, other.minOffset-n.maxOffset) - max(0, n.minOffset-other.maxOffset)).Round(100 * time.Millisecond)
}

func (d *diagnosis) examineCertificates(nodes []*nodeFacts) {
	var ends []int64
	for _, n := range nodes {
		for _, c := range n.Certificates {
			ends = append(ends, c.ExpiresMs)
			expiry := pki.Expiry{Certificate: c.Certificate, At: time.UnixMilli(c.ExpiresMs), WarnAt: time.UnixMilli(c.WarnMs)}
			if !health.Report(n.Conditions).Has(health.CertificateExpired) {
				d.examineExpiry(n.NodeId, expiry, renewalAdvice(n.NodeId, n.Standalone && len(n.Certificates) == 1))
			}
		}
		if n.ExposedKey != "" {
			d.fail(checkCertificates, n.NodeId, n.ExposedKey, "Correct the file on the node's machine. No restart is needed.")
		}
	}
	d.examineCallerCertificates(nodes)
	if len(ends) > 0 {
		d.pass(checkCertificates, "the first one expires at "+formatSeconds(slices.Min(ends))+", and no caller's expires soon")
	}
}

// examineCallerCertificates reports each caller whose certificate ends soon, once for all nodes.
func (d *diagnosis) examineCallerCertificates(nodes []*nodeFacts) {
	first := make(map[string]*tkcoordv1.ExpiringCaller)
	for _, n := range nodes {
		for _, c := range n.ExpiringCallers {
			if who := cmp.Or(c.Role, "caller") + " " + c.Name; first[who] == nil || c.ExpiresMs < first[who].ExpiresMs {
				first[who] = c
			}
		}
	}
	for _, who := range slices.Sorted(maps.Keys(first)) {
		c := first[who]
		d.examineExpiry(who, pki.Expiry{Certificate: "own", At: time.UnixMilli(c.ExpiresMs), WarnAt: time.UnixMilli(c.WarnMs)},
			"Issue a new one with tkcoord cert, and replace the files of the caller, which has connected from "+c.Address+".")
	}
}

// renewalAdvice says how to renew the certificate of a node. isOrdinary is true for a server certificate from any authority.
func renewalAdvice(node string, isOrdinary bool) string {
	if isOrdinary {
		return "Renew the certificate, and replace the node's files. No restart is needed."
	}
	return "Run tkcoord cert node " + node + ", and replace the node's files. No restart is needed."
}

// examineExpiry reports a certificate of owner, or its authority, that has expired or expires soon.
// renewal is the advice for a certificate that is not an authority.
func (d *diagnosis) examineExpiry(owner string, e pki.Expiry, renewal string) {
	what, advice := "its certificate", renewal
	if e.Certificate != "own" {
		owner, what, advice = "", "the authority", sentence(replaceAuthorityHint)
	}
	at, left := formatSeconds(e.At.UnixMilli()), time.Until(e.At)
	switch {
	case left <= 0:
		d.fail(checkCertificates, owner, what+" expired at "+at, advice)
	case left < e.At.Sub(e.WarnAt)/4: // This is the last week of a certificate that lasts a year.
		d.fail(checkCertificates, owner, what+" is about to expire, at "+at, advice)
	case time.Now().After(e.WarnAt):
		d.warn(checkCertificates, owner, what+" expires soon, at "+at, advice)
	}
}

// examineOwnCertificate checks the files with which this command has connected, if there are any.
func (d *diagnosis) examineOwnCertificate(files pki.Files) {
	t, err := files.Open(nil)
	if err != nil {
		return
	}
	d.examineExpiry(files.Cert, t.Expiries()[0], "Issue a new one with tkcoord cert.")
	if err := pki.CheckPrivate(files.Key); err != nil {
		d.warn(checkCertificates, "", err.Error(), "Whoever reads the key has its role in the cluster.")
	}
}

// These are the findings about a node that does not secure its connections.
const (
	noTLS           = "TLS is off, so others on the network can read requests and pose as a node"
	noTLSAdvice     = "Give every node --tls-cert, --tls-key and --tls-ca; see docs/operators/security.md."
	noGossipKey     = "gossip has no key, so others on the network can forge the health of nodes"
	gossipKeyAdvice = "Give every node the same --gossip-key-file; see Gossip and addresses in docs/operators/security.md."
)

// tlsAdvice says how to secure the connections of a node.
func tlsAdvice(isStandalone bool) string {
	if isStandalone {
		return "Give the node --tls-cert and --tls-key; see Serve other machines in docs/operators/standalone.md."
	}
	return noTLSAdvice
}

// examineAccess judges each listener of each node, apart from those for gossip, which examineGossipKeys judges.
func (d *diagnosis) examineAccess(nodes []*nodeFacts) {
	for _, n := range nodes {
		d.examineListeners(n)
		if !n.RolesEnforced {
			d.warn(checkAccess, n.NodeId, "roles are not enforced",
				"Once tkcoord doctor refused lists nobody, restart it without --roles warn.")
		}
	}
	d.pass(checkAccess, "all callers are authenticated, and no API is open to other machines without TLS")
}

func (d *diagnosis) examineListeners(n *nodeFacts) {
	openAdvice := noTLSAdvice
	if n.Standalone {
		openAdvice = "Start the node without --insecure; see Tokens in docs/operators/standalone.md."
	}
	var open, openToEnvoy, unencrypted []string
	isOpenLocally := false
	for _, l := range n.Listeners {
		setting := "--" + l.Name + " " + l.Address
		switch {
		case l.Name == "http" && l.Authenticates && len(n.Certificates) > 0 && !isLoopbackAddress(l.Address):
			d.warn(checkAccess, n.NodeId, setting+" has no TLS, so others on the network can copy a token that reads the metrics",
				"Send only a token with the role reader there, or let --http listen on loopback.")
		case l.Name == "gossip" || l.Name == "http": // The HTTP listener changes nothing, and shows no keys.
		case isLoopbackAddress(l.Address):
			canChangeLimits := l.Name == "grpc" || l.Name == "api"
			isOpenLocally = isOpenLocally || canChangeLimits && !l.Authenticates
		case !l.Authenticates && l.Name == "envoy":
			openToEnvoy = append(openToEnvoy, setting)
		case !l.Authenticates:
			open = append(open, setting)
		case !l.Encrypted:
			unencrypted = append(unencrypted, setting)
		}
	}
	if len(open) > 0 {
		d.warn(checkAccess, n.NodeId, "callers are not authenticated, so whoever reaches "+strings.Join(open, " or ")+" may change limits",
			openAdvice)
	} else if isOpenLocally {
		d.warn(checkAccess, "", "callers are not authenticated, so every user of this machine may change limits", openAdvice)
	}
	if len(openToEnvoy) > 0 {
		d.warn(checkAccess, n.NodeId, "Envoys are not authenticated, so whoever reaches "+openToEnvoy[0]+" may use up budgets",
			"Let only the Envoys reach that port, or give them credentials; see docs/operators/envoy.md.")
	}
	if len(unencrypted) > 0 && len(n.Certificates) > 0 {
		d.warn(checkAccess, n.NodeId, "TLS is optional at "+strings.Join(unencrypted, " and ")+", so clients may still expose their tokens",
			"Once all clients use TLS, restart it without --accept-plaintext.")
	} else if len(unencrypted) > 0 {
		d.warn(checkAccess, n.NodeId, "TLS is off at "+strings.Join(unencrypted, " and ")+
			", so others on the network can read requests and copy tokens", tlsAdvice(n.Standalone))
	}
}

// isGossipExposed reports whether other machines can reach the node's gossip port.
func (n *nodeFacts) isGossipExposed() bool {
	return slices.ContainsFunc(n.Listeners, func(l *tkcoordv1.Listener) bool { return l.Name == "gossip" && !isLoopbackAddress(l.Address) })
}

// examineGossipKeys checks that each node accepts the key with which each other node encrypts.
func (d *diagnosis) examineGossipKeys(nodes []*nodeFacts) {
	var keys []string
	agree := true
	for _, n := range nodes {
		keys = append(keys, n.NodeId+" has "+cmp.Or(strings.Join(n.GossipKeys, " and "), "none"))
		agree = agree && !slices.ContainsFunc(nodes, func(other *nodeFacts) bool {
			if len(n.GossipKeys) == 0 {
				return len(other.GossipKeys) > 0
			}
			return !slices.Contains(other.GossipKeys, n.GossipKeys[0])
		})
	}
	switch {
	case !agree:
		d.fail(checkGossip, "", "the nodes' gossip keys differ; by fingerprint, "+strings.Join(keys, ", "), gossipKeyAdvice)
	case len(nodes[0].GossipKeys) > 0:
		d.pass(checkGossip, "all nodes accept each other's key")
	case !slices.ContainsFunc(nodes, (*nodeFacts).isGossipExposed):
		d.pass(checkGossip, "no key is needed on loopback")
	default:
		d.warn(checkGossip, "", noGossipKey, gossipKeyAdvice)
	}
}

func (d *diagnosis) examineDisks(nodes []*nodeFacts) {
	var free []int64
	for _, n := range nodes {
		if n.DiskSizeBytes == 0 {
			continue
		}
		free = append(free, n.DiskAvailableBytes)
		isReported := health.Report(n.Conditions).Has(health.DiskLow)
		if !isReported && n.DiskAvailableBytes < diskWarningFactor*n.DiskNeededBytes {
			d.warn(checkDisk, n.NodeId, diskText(n.DiskAvailableBytes, n.DiskNeededBytes), sentence(health.DiskAdvice))
		}
	}
	if len(free) > 0 {
		d.pass(checkDisk, fmt.Sprintf("each node has at least %d MiB available", slices.Min(free)>>20))
	}
}

func diskText(available, needed int64) string {
	return fmt.Sprintf("%d MiB are available, and the node needs at least %d MiB", available>>20, needed>>20)
}

func (d *diagnosis) examineBackups(nodes []*nodeFacts, r *statusReport) {
	advice := "Start the nodes with --backup-dir, or schedule tkcoord snapshot save --every; see Backups in docs/operators/recovery.md."
	if r.isStandalone {
		advice = "Start the node with --backup-dir; if it has that flag, see its log. See Backups in docs/operators/standalone.md."
	}
	newest := slices.MaxFunc(nodes, func(a, b *nodeFacts) int { return cmp.Compare(a.LastBackupMs, b.LastBackupMs) })
	age := max(0, newest.wall().Sub(time.UnixMilli(newest.LastBackupMs)))
	switch {
	case slices.ContainsFunc(d.Findings, func(f finding) bool { return f.Check == checkBackups }): // A condition says more.
	case r.Leader == nil && age > maxBackupAge: // The nodes may not have applied the record of the newest backup.
	case newest.LastBackupMs == 0:
		d.warn(checkBackups, "", "no backup was ever made, as far as the audit log goes back", advice)
	case age > maxBackupAge:
		d.warn(checkBackups, "", "the newest backup is "+approximately(age)+" old", advice)
	default:
		d.pass(checkBackups, "the newest is "+approximately(age)+" old")
	}
}

// examineRefusals reports the callers that were refused recently. A refused Envoy is a failure,
// because it may be letting all requests pass.
func (d *diagnosis) examineRefusals(ctx context.Context, c *client, results []statusResult) {
	r, err := refusedOfAll(ctx, c, results)
	if err != nil {
		d.addError(checkRefused, "", err, "Run tkcoord doctor refused.")
		return
	}
	wall := make(map[string]int64)
	for _, s := range results {
		wall[s.res.GetNodeId()] = s.res.GetWallMs()
	}
	d.addRefusals(slices.DeleteFunc(r.Refused, func(x refusedCall) bool { return wall[x.Node]-x.LastMs > recentRefusal.Milliseconds() }))
}

// addRefusals adds findings for refusals, which are sorted newest first. A misconfigured caller is
// usually refused by every node and from many hosts. Such repetitions come last, so that they do not
// displace other problems from the maxRefusalFindings that are shown. Callers with a role come first,
// because any stranger can cause refusals.
func (d *diagnosis) addRefusals(refusals []refusedCall) {
	type problem struct{ name, role, method, listener, cause string }
	seen := make(map[problem]bool)
	var withRole, distinct, repeated []refusedCall
	for _, x := range refusals {
		if p := (problem{x.Name, x.Role, x.Method, x.Listener, x.Cause}); seen[p] {
			repeated = append(repeated, x)
		} else if x.Role != "" {
			seen[p], withRole = true, append(withRole, x)
		} else {
			seen[p], distinct = true, append(distinct, x)
		}
	}
	shown := make(map[string]int)
	for _, x := range slices.Concat(withRole, distinct, repeated) {
		f := finding{Check: checkRefused, Severity: severityWarn, Summary: x.summary(), Advice: sentence(cmp.Or(x.Reason, "refused"))}
		isFromEnvoy := x.Listener == "envoy" || strings.HasPrefix(x.Method, "/envoy.")
		if isFromEnvoy && !x.Passed && !x.isInvalid() {
			f.Severity, f.Summary = severityFail, f.Summary+": an Envoy may be letting all requests pass"
		}
		shown[f.Severity]++
		if shown[f.Severity] > maxRefusalFindings {
			f.Summary, f.Advice = "more callers were refused", "Run tkcoord doctor refused to see all of them."
		}
		d.add(f)
	}
	d.pass(checkRefused, "no call was forbidden or invalid in the last "+approximately(recentRefusal))
}
