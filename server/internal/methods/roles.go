// Package methods describes the methods of a node: who may call each, and how urgent it is. A method is known by
// its full gRPC name, whichever front end serves it.
package methods

import (
	"iter"
	"maps"
	"slices"

	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
)

// AnyRole has all roles, including access.None. It must not be modified.
var AnyRole = append([]access.Role{access.None}, access.Roles...)

// These are the sets of roles that the permissions table uses.
var (
	readRoles     = []access.Role{access.Reader, access.Operator}
	peekRoles     = []access.Role{access.Reader, access.Client, access.Edge, access.Operator}
	clientRoles   = []access.Role{access.Client, access.Edge, access.Operator}
	edgeRoles     = []access.Role{access.Edge, access.Operator}
	supportRoles  = []access.Role{access.Support, access.Operator}
	operatorRoles = []access.Role{access.Operator}
	regionRoles   = []access.Role{access.Region}
	nodeRoles     = []access.Role{access.Node}
	// A node may read the status information that it serves to others anyway. It may also bootstrap
	// a cluster, because whoever installs the node does that, and bootstrapping works only where no
	// cluster exists yet.
	readOrNodeRoles = append(slices.Clone(readRoles), access.Node)
	bootstrapRoles  = []access.Role{access.Operator, access.Node}
)

// withGateway returns a copy of roles that also has access.Gateway. PoliciesOf must know the
// requests of a method that has this role.
func withGateway(roles []access.Role) []access.Role {
	return append(slices.Clone(roles), access.Gateway)
}

// permissions maps each gRPC method to the roles that may call it. A method that is not listed is
// refused. docs/reference/access.md shows the same table.
var permissions = map[string][]access.Role{
	throttlekitv1.RateLimiter_Peek_FullMethodName:      peekRoles,
	throttlekitv1.RateLimiter_Forecast_FullMethodName:  peekRoles,
	throttlekitv1.RateLimiter_Check_FullMethodName:     clientRoles,
	throttlekitv1.RateLimiter_CheckMany_FullMethodName: clientRoles,
	throttlekitv1.RateLimiter_Debit_FullMethodName:     clientRoles,
	throttlekitv1.RateLimiter_Admit_FullMethodName:     clientRoles,
	throttlekitv1.RateLimiter_Release_FullMethodName:   clientRoles,
	throttlekitv1.RateLimiter_Heartbeat_FullMethodName: clientRoles,
	throttlekitv1.Fleet_Reserve_FullMethodName:         clientRoles,
	throttlekitv1.Monitor_GetSnapshot_FullMethodName:   readRoles,
	throttlekitv1.Monitor_Watch_FullMethodName:         readRoles,

	tkcoordv1.Edge_Exchange_FullMethodName:      edgeRoles,
	tkcoordv1.Edge_Watch_FullMethodName:         edgeRoles,
	tkcoordv1.Edge_Policies_FullMethodName:      {access.Edge}, // The callers of an edge must not get the rights of an operator.
	tkcoordv1.Edge_Acquire_FullMethodName:       clientRoles,
	tkcoordv1.Edge_ReleaseTicket_FullMethodName: clientRoles,
	tkcoordv1.Edge_Decide_FullMethodName:        clientRoles, // Its items need the same roles as Check and Debit.
	tkcoordv1.Edge_EndSequence_FullMethodName:   clientRoles,

	tkcoordv1.Keys_GetKey_FullMethodName:    append(slices.Clone(peekRoles), access.Support),
	tkcoordv1.Keys_LookUpKey_FullMethodName: append(slices.Clone(peekRoles), access.Support),
	tkcoordv1.Keys_ResetKey_FullMethodName:  append(slices.Clone(clientRoles), access.Support),
	tkcoordv1.Keys_RefundKey_FullMethodName: append(slices.Clone(clientRoles), access.Support),
	tkcoordv1.Keys_PauseKey_FullMethodName:  append(slices.Clone(clientRoles), access.Support),
	tkcoordv1.Keys_ListKeys_FullMethodName:  supportRoles,
	tkcoordv1.Keys_SetKeys_FullMethodName:   supportRoles,
	tkcoordv1.Keys_TopUpKey_FullMethodName:  supportRoles,

	tkcoordv1.Keys_ListTopUps_FullMethodName:  supportRoles,
	tkcoordv1.Keys_RevokeTopUp_FullMethodName: supportRoles,
	tkcoordv1.Keys_ListDenials_FullMethodName: {access.Reader, access.Support, access.Operator},

	tkcoordv1.Keys_ReleaseAssumed_FullMethodName: operatorRoles,

	tkcoordv1.Keys_ListReservations_FullMethodName:  supportRoles,
	tkcoordv1.Keys_CancelReservation_FullMethodName: supportRoles, // The leader checks the policies.

	tkcoordv1.Charges_Charge_FullMethodName: peekRoles, // The guard lets a reader only test.
	tkcoordv1.Charges_Undo_FullMethodName:   clientRoles,
	tkcoordv1.Charges_Settle_FullMethodName: clientRoles,

	tkcoordv1.Charges_RenewPermits_FullMethodName: clientRoles,

	envoyv1.ShouldRateLimit: withGateway(clientRoles),

	tkcoordv1.Admin_Status_FullMethodName:              readOrNodeRoles,
	tkcoordv1.Admin_GetPolicies_FullMethodName:         withGateway(readOrNodeRoles),
	tkcoordv1.Admin_CheckSafeToStop_FullMethodName:     readOrNodeRoles,
	tkcoordv1.Admin_GetClusterVersion_FullMethodName:   readOrNodeRoles,
	tkcoordv1.Admin_Digest_FullMethodName:              readOrNodeRoles,
	tkcoordv1.Access_Refused_FullMethodName:            readOrNodeRoles,
	tkcoordv1.Access_Diagnostics_FullMethodName:        readOrNodeRoles,
	tkcoordv1.Access_Certificates_FullMethodName:       readRoles,
	tkcoordv1.Admin_Bootstrap_FullMethodName:           bootstrapRoles,
	tkcoordv1.Admin_ApplyPolicies_FullMethodName:       withGateway(operatorRoles),
	tkcoordv1.Upload_CallInChunks_FullMethodName:       withGateway(readOrNodeRoles), // The method that it calls is authorized too.
	tkcoordv1.Admin_GetPolicyHistory_FullMethodName:    readRoles,
	tkcoordv1.Admin_ReopenPolicies_FullMethodName:      operatorRoles,
	tkcoordv1.Admin_RevokeHolder_FullMethodName:        operatorRoles,
	tkcoordv1.Admin_ListPolicies_FullMethodName:        {access.Reader, access.Support, access.Operator},
	tkcoordv1.Admin_GetTraffic_FullMethodName:          readRoles,
	tkcoordv1.Admin_GetActivity_FullMethodName:         readRoles,
	tkcoordv1.Admin_GetAudit_FullMethodName:            readRoles,
	tkcoordv1.Admin_GetBounds_FullMethodName:           readRoles,
	tkcoordv1.Admin_SetBounds_FullMethodName:           operatorRoles,
	tkcoordv1.Admin_PreviewPolicies_FullMethodName:     withGateway(readRoles),
	tkcoordv1.Admin_GetFairShares_FullMethodName:       readRoles,
	tkcoordv1.Admin_GetOccupancy_FullMethodName:        readRoles,
	tkcoordv1.Admin_SaveSnapshot_FullMethodName:        operatorRoles, // A snapshot contains all request keys.
	tkcoordv1.Admin_TransferLeadership_FullMethodName:  operatorRoles,
	tkcoordv1.Admin_AcceptClock_FullMethodName:         operatorRoles,
	tkcoordv1.Admin_AcceptJournalGaps_FullMethodName:   operatorRoles,
	tkcoordv1.Admin_RemoveMember_FullMethodName:        operatorRoles,
	tkcoordv1.Admin_RaiseClusterVersion_FullMethodName: operatorRoles,

	tkcoordv1.Regions_Get_FullMethodName:    readOrNodeRoles,
	tkcoordv1.Regions_Change_FullMethodName: operatorRoles,

	tkcoordv1.Region_Exchange_FullMethodName: regionRoles,
	tkcoordv1.Region_Policies_FullMethodName: regionRoles,
	tkcoordv1.Region_Ping_FullMethodName:     regionRoles,
	tkcoordv1.Region_Watch_FullMethodName:    regionRoles,
	tkcoordv1.Region_Forward_FullMethodName:  regionRoles,

	tkcoordv1.Node_Stats_FullMethodName:            nodeRoles,
	tkcoordv1.Node_Tick_FullMethodName:             nodeRoles,
	tkcoordv1.Node_AwaitApplied_FullMethodName:     nodeRoles,
	tkcoordv1.Node_StateDigest_FullMethodName:      nodeRoles,
	tkcoordv1.Node_LeaderGone_FullMethodName:       nodeRoles,
	tkcoordv1.Node_PrepareBootstrap_FullMethodName: nodeRoles,
	tkcoordv1.Node_StageBootstrap_FullMethodName:   nodeRoles,
	tkcoordv1.Node_AppendAudit_FullMethodName:      nodeRoles,
	tkcoordv1.Relay_Wait_FullMethodName:            nodeRoles,
	tkcoordv1.Relay_Run_FullMethodName:             nodeRoles,
	tkcoordv1.Observe_Report_FullMethodName:        nodeRoles,
	tkcoordv1.Observe_Denials_FullMethodName:       nodeRoles,

	grpc_health_v1.Health_Check_FullMethodName:                       AnyRole,
	grpc_health_v1.Health_Watch_FullMethodName:                       AnyRole,
	grpc_health_v1.Health_List_FullMethodName:                        AnyRole,
	"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo":      access.Roles,
	"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": access.Roles,
}

// All iterates over the methods, in no particular order.
func All() iter.Seq[string] { return maps.Keys(permissions) }

// Roles returns the roles that may call a method, or nil for an unknown method. The result must not be modified.
func Roles(method string) []access.Role { return permissions[method] }

// Allows reports whether a role may call a method.
func Allows(method string, role access.Role) bool { return slices.Contains(permissions[method], role) }

// IsOnlyFor reports whether one role, and no other, may call a method.
func IsOnlyFor(method string, role access.Role) bool {
	return slices.Equal(permissions[method], []access.Role{role})
}

// IsPublic reports whether a caller without a role may call the method.
func IsPublic(method string) bool { return slices.Contains(permissions[method], access.None) }

// MayCharge reports whether a role may charge a cost, and not only test it.
func MayCharge(role access.Role) bool { return slices.Contains(clientRoles, role) }
