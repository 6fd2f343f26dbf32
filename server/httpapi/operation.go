package httpapi

import (
	"context"
	"net/http"
	"reflect"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/service"
)

// These constants bound the body of a request, in bytes.
const (
	// maxBody is enough for a stack of 64 parts with keys of 1,000 bytes.
	maxBody = 128 << 10
	// maxLargeBody applies to batches of keys and to policy files.
	maxLargeBody = wire.MaxMessage
)

// An operation is one method of one path.
type operation struct {
	method, path, id, tag string
	summary, description  string
	// rpc is the full name of the gRPC method for which the caller is authorized before the body is read.
	rpc string
	// largeBody selects maxLargeBody instead of maxBody.
	largeBody bool
	// fileBody is true if the body is a policy file, and not a JSON object.
	fileBody bool
	// forwardAuth is true if the headers and the query come from the end user of a proxy.
	forwardAuth bool
}

// operationKey is the key of the *operation in huma.Operation.Metadata.
const operationKey = "operation"

// A response has a JSON body and the status 200.
type response[T any] struct{ Body T }

// A request has a JSON body, and changes nothing or can be repeated without harm.
type request[T any] struct{ body T }

// A jsonInput is the input of an operation that has a JSON body. huma does not see the body; see bodyDecoder.
type jsonInput interface {
	// target returns the variable that receives the body.
	target() reflect.Value
}

func (r *request[T]) target() reflect.Value { return reflect.ValueOf(&r.body).Elem() }

// A change is a request that honors an idempotency key. Server.guard passes the header to the gRPC handler,
// so the field only documents the header.
type change[T any] struct {
	IdempotencyKey string `header:"Idempotency-Key" pattern:"^[ -~]+$" minLength:"1" maxLength:"64" doc:"Retries with this key count once."`
	request[T]
}

// newAPI returns an API without operations that adds its routes to mux. It has no documentation page, since
// those of huma load scripts from other sites.
func newAPI(mux *http.ServeMux) huma.API {
	return humago.New(mux, huma.Config{
		OpenAPI: &huma.OpenAPI{
			OpenAPI: "3.1.0",
			Info: &huma.Info{
				Title: "tkcoord", Version: "1",
				Description: "Rate limits, quotas and locks that hold across a fleet. Any node serves any request. A denial is a " +
					"response with the status 200. Times are Unix milliseconds on the cluster clock. In a request, null and an empty " +
					"list are the same as an absent optional field, but the amounts cost, permits and for_ms must not be null.",
			},
			// The document has no scheme of the type mutualTLS, because openapi-generator reports it as an error.
			Components: &huma.Components{SecuritySchemes: map[string]*huma.SecurityScheme{"token": {
				Type: "http", Scheme: "bearer",
				Description: "A token from the file of --callers. A node with TLS also accepts a client certificate instead.",
			}}},
			Security: []map[string][]string{{}, {"token": {}}},
		},
		Formats:      map[string]huma.Format{"application/json": huma.DefaultJSONFormat, "json": huma.DefaultJSONFormat},
		Transformers: []huma.Transformer{convertValidationError},
	})
}

// register adds an operation. The errors of handler must be gRPC status errors or a *Problem.
func register[I, O any](api huma.API, op operation, handler func(context.Context, *I) (*O, error)) {
	registry := api.OpenAPI().Components.Schemas
	problem := registry.Schema(reflect.TypeFor[Problem](), true, "")
	var decoder *bodyDecoder
	if in, ok := any(new(I)).(jsonInput); ok {
		decoder = newBodyDecoder(registry, in.target().Type())
	}
	huma.Register(api, huma.Operation{
		Method: op.method, Path: op.path, OperationID: op.id, Tags: []string{op.tag}, Summary: op.summary, Description: op.description,
		Metadata: map[string]any{operationKey: &op}, Extensions: map[string]any{"x-grpc-method": op.rpc},
		Responses: map[string]*huma.Response{"default": {
			Description: "An error (RFC 9457).", Content: map[string]*huma.MediaType{problemType: {Schema: problem}},
		}},
		RejectUnknownQueryParameters: !op.forwardAuth,
	}, func(ctx context.Context, in *I) (*O, error) {
		if decoder != nil {
			if p := decoder.decode(bodyIn(ctx), any(in).(jsonInput).target()); p != nil {
				return nil, p
			}
		}
		out, err := handler(ctx, in)
		ctx.Value(guardedKey{}).(*guarded).reportState() // The state may have changed while the handler waited.
		if err != nil {
			return nil, op.problemOf(err)
		}
		return out, nil
	})
	if decoder != nil {
		api.OpenAPI().Paths[op.path].Post.RequestBody = &huma.RequestBody{
			Required: true, Content: map[string]*huma.MediaType{"application/json": {Schema: decoder.schema}},
		}
	}
}

// A guarded is a request that has passed Server.guard.
type guarded struct {
	*guard.HTTPRequest
	services       *service.Services
	body           []byte
	responseHeader http.Header
	// reportState sets stateHeader in the response.
	reportState func()
}

// guardedKey is the context key of the *guarded.
type guardedKey struct{}

func requestIn(ctx context.Context) *guard.HTTPRequest {
	return ctx.Value(guardedKey{}).(*guarded).HTTPRequest
}

func bodyIn(ctx context.Context) []byte { return ctx.Value(guardedKey{}).(*guarded).body }

func responseHeaderIn(ctx context.Context) http.Header {
	return ctx.Value(guardedKey{}).(*guarded).responseHeader
}

func servicesIn(ctx context.Context) *service.Services {
	return ctx.Value(guardedKey{}).(*guarded).services
}

// call passes req through the guard to handle, on behalf of the caller of the operation that ctx belongs to.
func call[Q, R proto.Message](ctx context.Context, handle func(context.Context, Q) (R, error), req Q) (R, error) {
	return guard.Call(ctx, requestIn(ctx), handle, req)
}

// convertAll converts each element of a list. The result is not nil, so it is encoded as an array.
func convertAll[From, To any](all []From, convert func(From) To) []To {
	converted := make([]To, len(all))
	for i, one := range all {
		converted[i] = convert(one)
	}
	return converted
}
