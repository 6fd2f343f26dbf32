package reason

// These are the keys of request metadata.
const (
	// IdempotencyHeader carries the idempotency key of a request, as the field idempotency_key does.
	// Requests that change nothing ignore it.
	IdempotencyHeader = "idempotency-key"
	// ApplicationHeader, with any value, makes a reset or a refund need the policy's applicationRefunds, whatever the caller's role.
	// An edge process sends it for its callers, which must not get the rights of an operator even if the edge has them.
	ApplicationHeader = "tkcoord-application"
	// FleetSecretHeader carries the secret of the Fleet service.
	FleetSecretHeader = "x-fleet-secret"
	// MonitorSecretHeader carries the secret of the Monitor service.
	MonitorSecretHeader = "x-monitor-secret"
)

// These are the keys of response metadata.
const (
	// LeaderHeader carries the leader's gRPC address.
	LeaderHeader = "tkcoord-leader"
	// MissingNodesHeader lists the nodes that did not contribute to a response of Monitor.GetSnapshot,
	// with one value for each node.
	MissingNodesHeader = "tkcoord-missing-nodes"
)

// If a request to a throttlekit.v1 service carries IndexHeader with any value, the response carries
// both of these headers, provided that the cluster decided the request through its log. Such a
// request is never answered from a node's cache of denials.
const (
	// IndexHeader carries the index of the log entry that decided the request. For Peek and Forecast
	// it is the index of the last entry before the read.
	IndexHeader = "tkcoord-index"
	// ClockHeader carries the cluster clock at that entry, in Unix milliseconds.
	ClockHeader = "tkcoord-clock"
)
