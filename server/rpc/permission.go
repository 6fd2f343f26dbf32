package rpc

import (
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc/health/grpc_health_v1"
)

// Who may make a call.
var (
	everybody = append([]access.Role{access.None}, access.Roles...)
	seeing    = []access.Role{access.Reader, access.Operator}
	looking   = []access.Role{access.Reader, access.Client, access.Edge, access.Operator}
	using     = []access.Role{access.Client, access.Edge, access.Operator}
	drawing   = []access.Role{access.Edge, access.Operator}
	running   = []access.Role{access.Operator}
	regions   = []access.Role{access.Region}
	nodesOnly = []access.Role{access.Node}
	// A node may see what it tells others anyway, and may found a cluster: that is done by
	// whoever installs it, and only where there is none yet.
	seeingHere = append(slices.Clone(seeing), access.Node)
	founding   = []access.Role{access.Operator, access.Node}
)

// permissions says for each call which roles may make it. A call that is not here is refused.
// docs/security.md shows the same table.
var permissions = map[string][]access.Role{
	throttlekitv1.RateLimiter_Peek_FullMethodName:      looking,
	throttlekitv1.RateLimiter_Forecast_FullMethodName:  looking,
	throttlekitv1.RateLimiter_Check_FullMethodName:     using,
	throttlekitv1.RateLimiter_CheckMany_FullMethodName: using,
	throttlekitv1.RateLimiter_Debit_FullMethodName:     using,
	throttlekitv1.RateLimiter_Admit_FullMethodName:     using,
	throttlekitv1.RateLimiter_Release_FullMethodName:   using,
	throttlekitv1.RateLimiter_Heartbeat_FullMethodName: using,
	throttlekitv1.Fleet_Reserve_FullMethodName:         using,
	throttlekitv1.Monitor_GetSnapshot_FullMethodName:   seeing,
	throttlekitv1.Monitor_Watch_FullMethodName:         seeing,

	tkcoordv1.Edge_Exchange_FullMethodName: drawing,
	tkcoordv1.Edge_Watch_FullMethodName:    drawing,
	tkcoordv1.Edge_Acquire_FullMethodName:  drawing,
	tkcoordv1.Edge_GiveUp_FullMethodName:   drawing,

	envoyv1.ShouldRateLimit: using, // at the listener for Envoys
	envoyv1.StreamQuotas:    drawing,

	tkcoordv1.Admin_Status_FullMethodName:             seeingHere,
	tkcoordv1.Admin_GetPolicies_FullMethodName:        seeingHere,
	tkcoordv1.Admin_TakeDown_FullMethodName:           seeingHere,
	tkcoordv1.Admin_GetLevel_FullMethodName:           seeingHere,
	tkcoordv1.Admin_Digest_FullMethodName:             seeingHere,
	tkcoordv1.Access_Refused_FullMethodName:           seeingHere,
	tkcoordv1.Access_Certificates_FullMethodName:      seeing,
	tkcoordv1.Admin_FoundCluster_FullMethodName:       founding,
	tkcoordv1.Admin_ApplyPolicies_FullMethodName:      running,
	tkcoordv1.Admin_GetAudit_FullMethodName:           seeing,
	tkcoordv1.Admin_GetShares_FullMethodName:          seeing,
	tkcoordv1.Admin_GetOccupancy_FullMethodName:       seeing,
	tkcoordv1.Admin_SaveSnapshot_FullMethodName:       running, // it has all keys
	tkcoordv1.Admin_TransferLeadership_FullMethodName: running,
	tkcoordv1.Admin_RemoveMember_FullMethodName:       running,
	tkcoordv1.Admin_RaiseLevel_FullMethodName:         running,

	tkcoordv1.Regions_Get_FullMethodName:    seeingHere,
	tkcoordv1.Regions_Change_FullMethodName: running,

	tkcoordv1.Region_Exchange_FullMethodName: regions,
	tkcoordv1.Region_Policies_FullMethodName: regions,
	tkcoordv1.Region_Watch_FullMethodName:    regions,
	tkcoordv1.Region_Forward_FullMethodName:  regions,

	tkcoordv1.Node_Stats_FullMethodName:       nodesOnly,
	tkcoordv1.Node_StateDigest_FullMethodName: nodesOnly,
	tkcoordv1.Node_LeaderGone_FullMethodName:  nodesOnly,
	tkcoordv1.Node_Pledge_FullMethodName:      nodesOnly,
	tkcoordv1.Node_Entrust_FullMethodName:     nodesOnly,
	tkcoordv1.Node_KeepAudit_FullMethodName:   nodesOnly,
	tkcoordv1.Relay_Run_FullMethodName:        nodesOnly,
	tkcoordv1.Observe_Report_FullMethodName:   nodesOnly,
	tkcoordv1.Observe_Denials_FullMethodName:  nodesOnly,

	grpc_health_v1.Health_Check_FullMethodName:                       everybody,
	grpc_health_v1.Health_Watch_FullMethodName:                       everybody,
	grpc_health_v1.Health_List_FullMethodName:                        everybody,
	"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo":      everybody,
	"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": everybody,
}

// forbids returns why a caller may not make a call, "" if it may. policy is the one that the
// call is about, if any.
func forbids(c *Caller, method string, about policied) string {
	roles := permissions[method]
	short := method[strings.LastIndexByte(method, '/')+1:]
	switch {
	case !slices.Contains(roles, c.Role):
		names := make([]string, len(roles))
		for i, r := range roles {
			names[i] = string(r)
		}
		need := fmt.Sprintf("%s needs the role %s", short, strings.Join(names, " or "))
		switch {
		case len(roles) == 0:
			need = "no role allows " + short
		case slices.Equal(roles, nodesOnly):
			need = "only nodes of this cluster may call " + short
		}
		if c.Role == access.None {
			return need
		}
		return fmt.Sprintf("%s, and %s has the role %s", need, c.Name, c.Role)
	case about != nil && !c.MayUse(about.GetPolicy()):
		return notFor(c, about.GetPolicy())
	}
	for _, p := range also(about) {
		if !c.MayUse(p.GetPolicy()) {
			return notFor(c, p.GetPolicy())
		}
	}
	return ""
}

func notFor(c *Caller, policy string) string {
	return fmt.Sprintf("%s may not use the policy %s, only %s", c.Name, quoted(policy), strings.Join(c.Policies, ", "))
}

// policied is a request about one policy.
type policied interface{ GetPolicy() string }
