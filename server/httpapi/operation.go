package httpapi

import (
	"context"
	"net/http"
	"reflect"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"
	"github.com/tkcoord/tkcoord/server/rpc"
	"google.golang.org/protobuf/proto"
)

// These constants bound the body of a request, in bytes.
const (
	// maxBody is enough for a stack of 64 parts with keys of 1,000 bytes.
	maxBody = 128 << 10
	// maxLargeBody applies to batches of keys and to policy files.
	maxLargeBody = rpc.MaxMessage
)

// An operation is one method of one path.
type operation struct {
	method, path, id, tag string
	summary, description  string
	// rpc is the full name of the gRPC method for which the caller is authorized before the body is read.
	rpc string
	// largeBody selects maxLargeBody instead of maxBody.
	largeBody bool
	// fileBody is true if the body is a policy file, and not a JSON object that huma decodes.
	fileBody bool
	// forwardAuth is true if the headers and the query come from the end user of a proxy.
	forwardAuth bool
}

// operationKey is the key of the *operation in huma.Operation.Metadata.
const operationKey = "operation"

// A response has a JSON body and the status 200.
type response[T any] struct{ Body T }

// A request has a JSON body, and changes nothing or can be repeated without harm.
type request[T any] struct{ Body T }

// A change is a request that honors an idempotency key. Server.guard passes the header to the gRPC handler,
// so the field only documents the header.
type change[T any] struct {
	IdempotencyKey string `header:"Idempotency-Key" pattern:"^[ -~]+$" minLength:"1" maxLength:"64" doc:"Retries with this key count once."`
	Body           T
}

// newAPI returns an API without operations that adds its routes to mux. It has no documentation page, since
// those of huma load scripts from other sites.
func newAPI(mux *http.ServeMux) huma.API {
	format := huma.Format{Marshal: huma.DefaultJSONFormat.Marshal, Unmarshal: unmarshalStrictly}
	return humago.New(mux, huma.Config{
		OpenAPI: &huma.OpenAPI{
			OpenAPI: "3.1.0",
			Info: &huma.Info{
				Title: "tkcoord", Version: "1",
				Description: "Rate limits, quotas and locks that hold across a fleet. Any node serves any request. A denial is a " +
					"response with the status 200. Times are Unix milliseconds on the cluster clock.",
			},
			Components: &huma.Components{SecuritySchemes: map[string]*huma.SecurityScheme{
				"token":       {Type: "http", Scheme: "bearer", Description: "A token from the file of --callers, on a node without TLS."},
				"certificate": {Type: "mutualTLS", Description: "A client certificate, on a node with TLS."},
			}},
			Security: []map[string][]string{{}, {"token": {}}, {"certificate": {}}},
		},
		Formats:      map[string]huma.Format{"application/json": format, "json": format},
		Transformers: []huma.Transformer{convertValidationError},
	})
}

// register adds an operation. The errors of handler must be gRPC status errors or a *Problem.
func register[I, O any](api huma.API, op operation, handler func(context.Context, *I) (*O, error)) {
	problem := api.OpenAPI().Components.Schemas.Schema(reflect.TypeFor[Problem](), true, "")
	huma.Register(api, huma.Operation{
		Method: op.method, Path: op.path, OperationID: op.id, Tags: []string{op.tag}, Summary: op.summary, Description: op.description,
		Metadata: map[string]any{operationKey: &op}, Extensions: map[string]any{"x-grpc-method": op.rpc},
		Responses: map[string]*huma.Response{"default": {
			Description: "An error (RFC 9457).", Content: map[string]*huma.MediaType{problemType: {Schema: problem}},
		}},
		MaxBodyBytes: -1, BodyReadTimeout: -1, // Server.guard has read the body.
		RejectUnknownQueryParameters: !op.forwardAuth,
	}, func(ctx context.Context, in *I) (*O, error) {
		out, err := handler(ctx, in)
		if err != nil {
			return nil, op.problemOf(err)
		}
		return out, nil
	})
}

// finishDocument removes the error schemas and nullable types that huma adds to the OpenAPI
// document, because the API does not use them.
func finishDocument(doc *huma.OpenAPI) {
	schemas := doc.Components.Schemas.Map()
	delete(schemas, "ErrorModel")
	delete(schemas, "ErrorDetail")
	for _, schema := range schemas {
		for _, property := range schema.Properties {
			property.Nullable = false // Neither requests nor responses have null.
		}
	}
}

// requestKey is the context key of the *rpc.HTTPRequest.
type requestKey struct{}

func requestIn(ctx context.Context) *rpc.HTTPRequest {
	return ctx.Value(requestKey{}).(*rpc.HTTPRequest)
}

// call passes req to the handler of a gRPC method, on behalf of the caller of the operation that
// ctx belongs to. R is the type of the method's response.
func call[R any](ctx context.Context, method string, req proto.Message) (*R, error) {
	res, err := requestIn(ctx).Call(ctx, method, req)
	if err != nil {
		return nil, err
	}
	return res.(*R), nil
}

// convertAll converts each element of a list. The result is not nil, so it is encoded as an array.
func convertAll[From, To any](all []From, convert func(From) To) []To {
	converted := make([]To, len(all))
	for i, one := range all {
		converted[i] = convert(one)
	}
	return converted
}
