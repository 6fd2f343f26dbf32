// Package tenant passes a tenant's name, in a context, from the code that authenticates a request
// to the middleware that limits it.
//
// The tenants of a fair share divide one budget, and every name that makes requests gets a
// share of it. Never take the name from input that the client controls, such as a header or a path
// segment: a client could then claim many shares by using many names.
package tenant

import "context"

type key struct{}

// With returns a copy of ctx that carries the tenant's name. Call it where the request is
// authenticated, with a verified identity such as the subject of the request's token.
func With(ctx context.Context, name string) context.Context {
	return context.WithValue(ctx, key{}, name)
}

// Of returns the tenant's name that With stored in ctx, or "" if there is none. The middleware
// rejects the empty key with edge.ErrInvalid, so to admit unauthenticated requests, store a common
// name for them.
func Of(ctx context.Context) string {
	name, _ := ctx.Value(key{}).(string)
	return name
}
