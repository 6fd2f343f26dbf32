package workload

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/policy"
)

// The policies of a Shop.
const allowancePolicy, balancePolicy, reportsPolicy = "allowance", "credits", "reports"

// ShopPolicies returns the policies under which a Shop charges its customers. Every customer soon uses up the allowance.
func ShopPolicies() []policy.Policy {
	return parsed(`version: 2
policies:
  allowance: { limit: 30, period: year, then: credits, journal: true }
  credits: { limit: 0, period: never }
  reports: { limit: 1000000, period: year, journal: true }
`)
}

// InvoiceWorkloads lists the workloads with shops, for one cluster and for a root with a region. Like Workloads, they are judged with
// the Raft log. They are a list of their own because they cannot be combined with every fault.
func InvoiceWorkloads() []Workload {
	single := Workload{
		Name: "invoice", Description: "shops keep books of the paid requests that they serve, and the cluster's export must equal them",
		Policies: append(ShopPolicies(), window("aside", 990, 1100)), Edge: aside(), Shops: 2,
		Requirements: needs(func(n *check.Requirements) { n.Denials, n.Exercised = 0, []string{check.InvoiceVerdict} }),
	}
	regional := single
	regional.Name, regional.Description = "regions-invoice", "the same as invoice, with shops at a root and in a region"
	regional.Regions = []string{"eu"}
	return withCommonLoads(single, regional)
}

// runShop runs a Shop as a program.
func runShop(ctx context.Context, r *program) error {
	creds, err := r.credentials()
	if err != nil {
		return err
	}
	cfg := edge.DefaultConfig()
	cfg.Addresses, cfg.EdgeID, cfg.Rates, cfg.Monotonic, cfg.Logger = r.Addresses, r.Identity, r.Rates, r.clocks.Monotonic, r.log
	cfg.DialOptions = []grpc.DialOption{grpc.WithTransportCredentials(creds), grpc.WithChainUnaryInterceptor(Recorder(r.record))}
	r.started()
	return (&Shop{Name: r.Client, Seed: r.Seed, Record: r.record, Root: r.Root}).Run(ctx, cfg)
}

// ExportInvoice reads the usage of the customers of all shops from a node of the root. The run may have spanned the end of a year.
func ExportInvoice(ctx context.Context, keys tkcoordv1.KeysClient) *check.Invoice {
	invoice := new(check.Invoice)
	for _, name := range []string{allowancePolicy, reportsPolicy} {
		statuses, err := listUsedKeys(ctx, keys, name)
		if err != nil {
			return &check.Invoice{Error: fmt.Sprintf("export %s: %v", name, err)}
		}
		for _, s := range statuses {
			invoice.Lines = append(invoice.Lines, check.InvoiceLine{
				Policy: name, Key: s.Key, Used: s.Used + s.Previous.GetUsed(), Drawn: s.Drawn + s.Previous.GetDrawn(),
				Reserved: s.Reserved + s.Previous.GetReserved(), Then: s.Then, Balance: s.Balance,
			})
		}
	}
	return invoice
}

// listUsedKeys returns the status of each key that is in use under a policy, or was in its previous period.
func listUsedKeys(ctx context.Context, keys tkcoordv1.KeysClient, name string) (all []*tkcoordv1.KeyStatus, _ error) {
	for _, selection := range []tkcoordv1.KeySelection{
		tkcoordv1.KeySelection_KEY_SELECTION_ALL, tkcoordv1.KeySelection_KEY_SELECTION_PREVIOUS,
	} {
		page, err := keys.ListKeys(ctx, &tkcoordv1.ListKeysRequest{Policy: name, Selection: selection, PageSize: 10_000})
		if err != nil {
			return nil, err
		}
		if page.NextPageToken != "" || len(page.Incomplete) > 0 {
			return nil, errors.New("the list is incomplete, or has more than one page")
		}
		for _, s := range page.Keys {
			if !slices.ContainsFunc(all, func(other *tkcoordv1.KeyStatus) bool { return other.Key == s.Key }) {
				all = append(all, s)
			}
		}
	}
	return all, nil
}
