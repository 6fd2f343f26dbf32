package cli

import (
	"crypto/x509"
	"net"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
)

// inheritFromExisting copies the cluster, hosts and policies of the certificate that is being
// replaced into req, unless flags override them. A renewal therefore needs no flags, and a
// forgotten --cluster cannot move the certificate to another cluster.
func inheritFromExisting(cmd *cobra.Command, req *ca.Request, role access.Role) {
	existing, err := requestFromExisting(req.Dir, req.Name, role == access.Node)
	if err != nil {
		return // there is no readable certificate to renew
	}
	if !cmd.Flags().Changed("cluster") && existing.Cluster != "" {
		req.Cluster = existing.Cluster
	}
	if !cmd.Flags().Changed("host") {
		req.Hosts = existing.Hosts
	}
	if !cmd.Flags().Changed("policy") && existing.Role == role {
		req.Policies = existing.Policies
	}
}

// requestFromExisting reads the node or client certificate with the given name from dir, and
// returns the request that would issue the same certificate again.
func requestFromExisting(dir, name string, node bool) (req ca.Request, err error) {
	kind := "client-"
	if node {
		kind = "node-"
	}
	c, err := readCertificate(filepath.Join(dir, kind+name+".pem"))
	if err != nil {
		return req, err
	}
	req = ca.Request{Dir: dir, Name: name}
	if node {
		req.Cluster, req.Hosts = nodeNames(c, name)
	} else if len(c.URIs) > 0 {
		req.Cluster = c.URIs[0].Host
		// A certificate without a role has no policies either, so the error does not matter.
		id, _ := access.IdentifyCertificate(c, req.Cluster)
		req.Role, req.Policies = id.Role, id.Policies
	}
	return req, nil
}

// nodeNames returns the cluster that a node's certificate names, and its hosts other than the
// loopback names and addresses that every node's certificate has.
func nodeNames(c *x509.Certificate, node string) (cluster string, hosts []string) {
	for _, name := range c.DNSNames {
		rest, own := strings.CutPrefix(name, node+".")
		of, ours := strings.CutSuffix(rest, ".tkcoord")
		switch {
		case own && ours && cluster == "":
			cluster = of
		case name != "localhost":
			hosts = append(hosts, name)
		}
	}
	for _, ip := range c.IPAddresses {
		if !ip.Equal(net.IPv4(127, 0, 0, 1)) && !ip.Equal(net.IPv6loopback) {
			hosts = append(hosts, ip.String())
		}
	}
	return cluster, hosts
}
