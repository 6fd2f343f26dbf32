package headers_test

import (
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/headers"
)

func ExampleStyle_Of() {
	d := edge.Decision{Allowed: true, Limit: 100, Remaining: 42, ResetAfter: 30 * time.Second, Window: time.Minute}
	for _, field := range headers.Draft.Of(d, "api") {
		fmt.Printf("%s: %s\n", field.Name, field.Value)
	}
	// Output:
	// RateLimit: "api";a=42;w=30;r=42;t=30
	// RateLimit-Policy: "api";q=100;w=60
	// RateLimit-Limit: 100
	// RateLimit-Remaining: 42
	// RateLimit-Reset: 30
}
