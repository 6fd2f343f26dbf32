// Quickstart charges three reports to one customer.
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
	cfg, err := edge.ConfigFromEnv() // the nodes in TKCOORD_ADDR, or else tkcoord dev
	if err != nil {
		log.Fatal(err)
	}
	e, err := edge.Open(ctx, cfg)
	if err != nil {
		log.Fatal(err)
	}
	defer e.Close()

	for range 3 {
		d, err := e.Limiter("reports").Check(ctx, "ann", 1)
		switch {
		case err != nil:
			fmt.Println("no decision:", err)
		case d.Allowed:
			fmt.Println("allowed, remaining:", d.Remaining)
		default:
			fmt.Println("denied:", d.Reason)
		}
	}
}
