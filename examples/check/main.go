// Check connects to a cluster over TLS, and checks one request of the user "ann" against a rate
// limit.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"

	"github.com/tkcoord/tkcoord/edge"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	cfg := edge.DefaultConfig()
	cfg.Addresses = []string{"192.0.2.1:7700", "192.0.2.2:7700", "192.0.2.3:7700"}
	cfg.TLSFiles = edge.TLSFiles{Cert: "tls/client-ops.pem", Key: "tls/client-ops-key.pem", CA: "tls/ca.pem"}
	e, err := edge.Open(ctx, cfg)
	if err != nil {
		log.Fatal(err)
	}
	defer e.Close()

	fmt.Println("allowed:", e.Limiter("api").Allow(ctx, "ann", 1))
}
