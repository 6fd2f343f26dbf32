package tenant_test

import (
	"context"
	"fmt"

	"github.com/tkcoord/tkcoord/edge/tenant"
)

// The code that authenticates a request names its tenant. The key functions edgehttp.ByTenant and
// edgegrpc.ByTenant read the name.
func ExampleWith() {
	anonymous := context.Background()
	authenticated := tenant.With(anonymous, "gold")
	fmt.Printf("%q %q\n", tenant.Of(authenticated), tenant.Of(anonymous))
	// Output: "gold" ""
}
