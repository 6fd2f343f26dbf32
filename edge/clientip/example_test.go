package clientip_test

import (
	"fmt"
	"log"

	"github.com/tkcoord/tkcoord/edge/clientip"
)

// X-Forwarded-For counts only as far as trusted proxies wrote it. Here the client has forged the
// first address.
func ExampleRule_Key() {
	const proxy = "10.0.0.5:41234"
	forwarded := []string{"203.0.113.99, 198.51.100.7"}

	rule := clientip.Default()
	fmt.Println("trusting no proxy:", rule.Key(proxy, forwarded))

	trust, err := clientip.Networks("10.0.0.0/8")
	if err != nil {
		log.Fatal(err)
	}
	rule.Trust = trust
	fmt.Println("trusting 10.0.0.0/8:", rule.Key(proxy, forwarded))
	// Output:
	// trusting no proxy: 10.0.0.5
	// trusting 10.0.0.0/8: 198.51.100.7
}
