package cli

import (
	"crypto/x509"
	"net"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/internal/ca"
)

// inheritFromExisting takes what no flag says from the certificate that is replaced, if there is one: whoever
// renews it needs to say nothing again, and cannot give it to another cluster by an omission.
func inheritFromExisting(cmd *cobra.Command, req *ca.Request, role access.Role) {
	existing, err := requestFromExisting(req.Dir, req.Name, role == access.Node)
	if err != nil {
		return // it is the first one, or nothing that could be renewed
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

// requestFromExisting returns the request that would make the certificate of a node or a client again that
// lies in a directory.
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
		id, _ := access.IdentifyCertificate(c, req.Cluster) // without a role it has no policies either
		req.Role, req.Policies = id.Role, id.Policies
	}
	return req, nil
}

// nodeNames returns the cluster of a node's certificate, and the hosts that not each node has.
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
