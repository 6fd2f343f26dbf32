package cli

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

func newCertConnectedCommand(a *cli) *cobra.Command {
	return &cobra.Command{
		Use:   "connected",
		Short: "Show the certificates in use, and each node's deny list",
		Long: `Show the certificates of the clients that are connected to the nodes, with the
serial numbers that tkcoord cert revoke takes, and the state of each node's deny
list. ISSUER has the name of an authority and the first digits of its key ID.
The JSON form also has the fingerprints.

The exit code is 3 if a node is unreachable or its deny list is invalid.`,
		Example:           "  tkcoord cert connected\n  tkcoord cert connected -o json | jq .certificates",
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			r, err := fetchCertificates(cmd.Context(), c)
			if err != nil {
				return err
			}
			if err := a.showConnected(r); err != nil {
				return err
			}
			if len(r.Missing) > 0 || slices.ContainsFunc(r.Nodes, func(n nodeDenyList) bool { return n.Error != "" }) {
				return errNo
			}
			return nil
		},
	}
}

// A connectedReport is the JSON output of tkcoord cert connected.
type connectedReport struct {
	Certificates []connectedCertificate `json:"certificates"`
	Nodes        []nodeDenyList         `json:"nodes"`
	Missing      []string               `json:"missing"` // addresses of unreachable nodes
}

type connectedCertificate struct {
	Name        string `json:"name"`
	Role        string `json:"role"`
	Issuer      string `json:"issuer"`
	Serial      string `json:"serial"`
	Fingerprint string `json:"fingerprint"`
	ExpiresMs   int64  `json:"expires_ms"`
	Connections int64  `json:"connections"` // summed over all nodes
	Address     string `json:"address"`     // of one of the connections
}

type nodeDenyList struct {
	Node    string `json:"node"`
	Path    string `json:"deny_list"` // empty if the node has no TLS
	Entries int64  `json:"entries"`
	Error   string `json:"error"`
	Omitted int64  `json:"omitted_certificates"`
}

// fetchCertificates asks every node for its deny list and the certificates of its connected
// clients, and merges the responses.
func fetchCertificates(ctx context.Context, c *client) (*connectedReport, error) {
	results, err := statusOfAll(ctx, c)
	if err != nil {
		return nil, err
	}
	r := &connectedReport{Certificates: []connectedCertificate{}, Nodes: []nodeDenyList{}, Missing: []string{}}
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	index := make(map[string]int) // fingerprint to index in r.Certificates
	for _, s := range results {
		if s.res == nil {
			r.Missing = append(r.Missing, s.addr)
			continue
		}
		if slices.ContainsFunc(r.Nodes, func(n nodeDenyList) bool { return n.Node == s.res.NodeId }) {
			continue // the same node under another address
		}
		l, err := c.connection(ctx, s.addr)
		if err != nil {
			r.Missing = append(r.Missing, s.addr)
			continue
		}
		res, err := tkcoordv1.NewAccessClient(l.conn).Certificates(ctx, &tkcoordv1.CertificatesRequest{})
		if err != nil {
			return nil, describeRPCError(err)
		}
		r.Nodes = append(r.Nodes, nodeDenyList{res.NodeId, res.DenyListPath, res.DenyListEntries, res.DenyListError, res.Omitted})
		for _, x := range res.Certificates {
			if i, ok := index[x.Fingerprint]; ok {
				r.Certificates[i].Connections += x.Connections
				continue
			}
			index[x.Fingerprint] = len(r.Certificates)
			r.Certificates = append(r.Certificates, connectedCertificate{
				Name: x.Name, Role: x.Role, Issuer: x.Issuer, Serial: x.Serial, Fingerprint: x.Fingerprint,
				ExpiresMs: x.ExpiresMs, Connections: x.Connections, Address: x.Address,
			})
		}
	}
	slices.SortStableFunc(r.Certificates, func(a, b connectedCertificate) int { return cmp.Compare(a.Name, b.Name) })
	slices.SortFunc(r.Nodes, func(a, b nodeDenyList) int { return cmp.Compare(a.Node, b.Node) })
	return r, nil
}

func (a *cli) showConnected(r *connectedReport) error {
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, r)
	}
	var b strings.Builder
	for _, addr := range r.Missing {
		fmt.Fprintf(&b, "! %s does not answer\n", addr)
	}
	var nodes, certificates table
	nodes.row("NODE", "DENY LIST", "ENTRIES")
	for _, n := range r.Nodes {
		nodes.row(n.Node, n.Path, n.Entries)
		if n.Error != "" {
			b.WriteString(wrapText("", oneLine("! "+n.Node+": "+n.Error)))
		}
		if n.Omitted > 0 {
			fmt.Fprintf(&b, "! %s has %s that it does not list\n", n.Node, pluralize(n.Omitted, "certificate"))
		}
	}
	certificates.row("NAME", "ROLE", "SERIAL", "EXPIRES", "CONNS", "ISSUER")
	for _, x := range r.Certificates {
		certificates.row(x.Name, x.Role, x.Serial, formatSeconds(x.ExpiresMs), x.Connections, oneLine(x.Issuer))
	}
	if err := nodes.write(&b); err != nil {
		return err
	}
	b.WriteString("\n")
	if err := certificates.write(&b); err != nil {
		return err
	}
	return a.print("%s", b.String())
}
