package edgegrpc_test

import (
	"context"
	"fmt"
	"log"
	"net"

	"github.com/tkcoord/tkcoord/edge/edgegrpc"
	"github.com/tkcoord/tkcoord/edge/internal/exampletest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
)

// This example limits each method of a gRPC server. The default key is the client's address.
func ExampleNew() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  methods: {strategy: fixedWindow, limit: 2, period: 24h}
`)
	defer cluster.Close()

	options := edgegrpc.DefaultOptions()
	options.Key = func(_ context.Context, method string) string { return method }
	limit, err := edgegrpc.New(cluster.NewEdge().Limiter("methods"), options)
	if err != nil {
		log.Fatal(err)
	}
	server := grpc.NewServer(grpc.UnaryInterceptor(limit.Unary), grpc.StreamInterceptor(limit.Stream))
	grpc_health_v1.RegisterHealthServer(server, health.NewServer())
	listener := bufconn.Listen(1 << 16)
	go func() { _ = server.Serve(listener) }() // Serve returns when the server is stopped.
	defer server.Stop()

	conn, err := grpc.NewClient("passthrough:///example",
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()
	client := grpc_health_v1.NewHealthClient(conn)
	for range 3 {
		_, err := client.Check(context.Background(), &grpc_health_v1.HealthCheckRequest{})
		fmt.Println(status.Code(err))
	}
	// Output:
	// OK
	// OK
	// ResourceExhausted
}
