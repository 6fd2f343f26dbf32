// Stack decides requests under the limits of a user, a team and an organisation.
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

	parts := []edge.Part{
		{Limiter: e.Limiter("user"), Key: "eve"},
		{Limiter: e.Limiter("team"), Key: "blue"},
		{Limiter: e.Limiter("org"), Key: "acme", Cost: 500},
	}
	for range 3 {
		v, err := edge.CheckAll(ctx, parts...)
		switch {
		case err != nil:
			fmt.Println("no decision:", err)
		case v.Allowed:
			fmt.Println("allowed")
		default:
			fmt.Println("denied by", parts[v.Binding].Limiter.Policy())
		}
	}
}
