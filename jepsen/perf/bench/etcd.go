package bench

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/internal/ports"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
)

// An etcdCluster does one durable put per grant, on the same disk.
type etcdCluster struct{ baseline }

// startEtcd starts a new cluster with its default settings and an empty data directory.
func startEtcd(ctx context.Context, c *Config) (_ *etcdCluster, err error) {
	root, err := os.MkdirTemp(c.Dir, "etcd-")
	if err != nil {
		return nil, err
	}
	firstPort, err := ports.ReserveRange(2 * c.Nodes)
	if err != nil {
		return nil, err
	}
	var members []string
	for i := range c.Nodes {
		members = append(members, fmt.Sprintf("e%d=http://127.0.0.1:%d", i, firstPort+2*i))
	}
	e := &etcdCluster{baseline{name: "etcd"}}
	for i := range c.Nodes {
		name := fmt.Sprintf("e%d", i)
		dir := filepath.Join(root, name)
		if err := os.MkdirAll(dir, 0o700); err != nil {
			e.stop()
			return nil, err
		}
		peer, client := fmt.Sprintf("http://127.0.0.1:%d", firstPort+2*i), fmt.Sprintf("http://127.0.0.1:%d", firstPort+2*i+1)
		argv := []string{
			c.Etcd, "--name", name, "--data-dir", dir,
			"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
			"--listen-client-urls", client, "--advertise-client-urls", client,
			"--initial-cluster", strings.Join(members, ","), "--initial-cluster-state", "new",
			"--initial-cluster-token", "tkcoord-bench", "--log-level", "error",
		}
		if err := e.start(c.Dir, name, strings.TrimPrefix(client, "http://"), argv, nil); err != nil {
			e.stop()
			return nil, err
		}
	}
	if err := e.waitReady(ctx, func(ctx context.Context, c *grpc.ClientConn) error { return put(ctx, c, "ready", "") }); err != nil {
		e.stop()
		return nil, err
	}
	return e, nil
}

// putRequest encodes an etcdserverpb.PutRequest, whose key is field 1 and whose value is field 2.
func putRequest(key, value string) []byte {
	req := protowire.AppendString(protowire.AppendTag(nil, 1, protowire.BytesType), key)
	return protowire.AppendString(protowire.AppendTag(req, 2, protowire.BytesType), value)
}

// put stores a value with etcdserverpb.KV/Put.
func put(ctx context.Context, c *grpc.ClientConn, key, value string) error {
	req := putRequest(key, value)
	return c.Invoke(ctx, "/etcdserverpb.KV/Put", &req, new([]byte), grpc.ForceCodec(rawBytes{}))
}

// putValue is about as large as the state of a budget.
const putValue = "1234567890123456"

// puts has callers put, each under keys of its own.
func (e *etcdCluster) puts(ctx context.Context, callers int, d time.Duration) (sample, error) {
	return e.load(ctx, callers, d, func(ctx context.Context, c *grpc.ClientConn, caller, n int) error {
		return put(ctx, c, fmt.Sprintf("tenant-%05d", caller*keysPerCaller+n%keysPerCaller), putValue)
	})
}

// transactions has callers send etcdserverpb.KV/Txn with the given number of puts, each under keys
// of its own. The operations are field 2 of the request, and a put is field 2 of an operation.
func (e *etcdCluster) transactions(ctx context.Context, callers, puts int, d time.Duration) (sample, error) {
	requests := make([][]byte, callers)
	for caller := range requests {
		for _, key := range tenants(caller*keysPerCaller, puts) {
			op := protowire.AppendBytes(protowire.AppendTag(nil, 2, protowire.BytesType), putRequest(key, putValue))
			requests[caller] = protowire.AppendBytes(protowire.AppendTag(requests[caller], 2, protowire.BytesType), op)
		}
	}
	return e.load(ctx, callers, d, func(ctx context.Context, c *grpc.ClientConn, caller, _ int) error {
		return c.Invoke(ctx, "/etcdserverpb.KV/Txn", &requests[caller], new([]byte), grpc.ForceCodec(rawBytes{}))
	})
}
