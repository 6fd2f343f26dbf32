// Login throttles attempts to sign in, and forgives the failed ones after a good login.
// Its policy needs applicationRefunds: true.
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

	for _, password := range []string{"guess", "guess", "secret", "guess"} {
		switch {
		case !e.Limiter("sign-in").Allow(ctx, "bob", 1):
			fmt.Println("too many attempts")
		case password != "secret":
			fmt.Println("wrong password")
		default:
			fmt.Println("welcome")
			if err := e.Keys().Reset(ctx, "sign-in", "bob"); err != nil {
				log.Print(err)
			}
		}
	}
}
