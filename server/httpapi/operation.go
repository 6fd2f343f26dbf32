package httpapi

import (
	"context"
	"encoding/json"
	"net/http"
	"reflect"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/fsm/wire"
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
	// mayDeny is true if the output is an admissionResponse.
	mayDeny bool
	// responseType is the media type of the response if that is not application/json.
	responseType string

	// register sets the fields below.
	parameters []parameter
	// handle decodes the input of a request, and calls the operation's handler. ctx carries g.
	handle func(ctx context.Context, g *guarded) output
}

// An output is the result of an operation.
type output interface {
	// write sends the status and the body. It can fail only if the client has disconnected.
	write(w http.ResponseWriter)
}

// An outputPointer is an output that points to an O, which is the type that huma describes.
type outputPointer[O any] interface {
	*O
	output
}

// A response has a JSON body and the status 200.
type response[T any] struct{ Body T }

// These header values are shared by all responses, and must not be modified.
var (
	jsonType = []string{"application/json"}
	noStore  = []string{"no-store"}
	noSniff  = []string{"nosniff"}
)

func (r *response[T]) write(w http.ResponseWriter) {
	w.Header()["Content-Type"] = jsonType
	writeJSON(w, &r.Body)
}

// An admissionResponse is a response whose status says whether the request may proceed, so that code which looks only at the status
// is right.
type admissionResponse[T any] struct {
	Body       T
	isAdmitted bool
}

func (r *admissionResponse[T]) write(w http.ResponseWriter) {
	w.Header()["Content-Type"] = jsonType
	if !r.isAdmitted {
		w.WriteHeader(http.StatusTooManyRequests)
	}
	writeJSON(w, &r.Body)
}

func writeJSON(w http.ResponseWriter, body any) {
	encoder := json.NewEncoder(w)
	encoder.SetEscapeHTML(false)
	_ = encoder.Encode(body) // The types of all bodies can be encoded, so only the write can fail.
}

// A request has a JSON body, and changes nothing or can be repeated without harm.
type request[T any] struct{ body T }

// A jsonInput is the input of an operation that has a JSON body. huma does not see the body; see bodyDecoder.
type jsonInput interface {
	// target returns the variable that receives the body.
	target() reflect.Value
}

func (r *request[T]) target() reflect.Value { return reflect.ValueOf(&r.body).Elem() }

// A dividedInput is a jsonInput that decodes a part of its body itself.
type dividedInput interface {
	// divideBody keeps that part, and returns the body without it.
	divideBody(body []byte) (rest []byte, _ *Problem)
}

// decodeBody stores the body of a request in the input in, which must be a jsonInput.
func decodeBody(decoder *bodyDecoder, body []byte, in any) (p *Problem) {
	if divided, ok := in.(dividedInput); ok {
		body, p = divided.divideBody(body)
	}
	if p != nil {
		return p
	}
	return decoder.decode(body, in.(jsonInput).target())
}

// A change is a request that honors an idempotency key. Server.guard passes the header on,
// so the field only documents and validates the header.
type change[T any] struct {
	IdempotencyKey string `header:"Idempotency-Key" pattern:"^[ -~]+$" minLength:"1" maxLength:"64" doc:"Retries with this key count once."`
	request[T]
}

// A router collects the operations of a server. huma describes each operation from its Go types,
// but serves no request, because its runtime would make a check much slower.
type router struct {
	huma.API
	server *Server
	mux    *http.ServeMux
}

// newAPI returns a description without operations. Nothing serves the routes that huma adds to it.
func newAPI() huma.API {
	return humago.New(http.NewServeMux(), huma.Config{
		OpenAPI: &huma.OpenAPI{
			OpenAPI: "3.1.0",
			Info: &huma.Info{
				Title: "tkcoord", Version: "1",
				Description: "Rate limits, quotas and locks that hold across a fleet. Any node serves any request. A denied check, " +
					"reservation or permit has the status 429. Times are Unix milliseconds on the cluster clock. In a request, null " +
					"and an empty list are the same as an absent optional field, but the amounts cost, permits and for_ms must " +
					"not be null.",
			},
			// The document has no scheme of the type mutualTLS, because openapi-generator reports it as an error.
			Components: &huma.Components{SecuritySchemes: map[string]*huma.SecurityScheme{"token": {
				Type: "http", Scheme: "bearer",
				Description: "A token from the file of --callers. A node with TLS also accepts a client certificate instead.",
			}}},
			Security: []map[string][]string{{}, {"token": {}}},
		},
	})
}

// register adds an operation. The errors of handler must be gRPC status errors or a *Problem.
func register[I, O any, P outputPointer[O]](api *router, op operation, handler func(context.Context, *I) (P, error)) {
	registry := api.OpenAPI().Components.Schemas
	problem := registry.Schema(reflect.TypeFor[Problem](), true, "")
	description := huma.Operation{
		Method: op.method, Path: op.path, OperationID: op.id, Tags: []string{op.tag}, Summary: op.summary, Description: op.description,
		DefaultStatus: http.StatusOK, Extensions: map[string]any{"x-grpc-method": op.rpc},
		Responses: map[string]*huma.Response{"default": {
			Description: "An error (RFC 9457).", Content: map[string]*huma.MediaType{problemType: {Schema: problem}},
		}},
	}
	huma.Register[I, O](api, description, nil)
	item := api.OpenAPI().Paths[op.path]
	described := map[string]*huma.Operation{http.MethodGet: item.Get, http.MethodPost: item.Post, http.MethodDelete: item.Delete}[op.method]
	op.parameters = parametersOf(reflect.TypeFor[I](), described.Parameters)
	op.describeResponses(described.Responses)

	var decoder *bodyDecoder
	if in, ok := any(new(I)).(jsonInput); ok {
		decoder = newBodyDecoder(registry, in.target().Type())
		described.RequestBody = &huma.RequestBody{
			Required: true, Content: map[string]*huma.MediaType{"application/json": {Schema: decoder.schema}},
		}
	}
	op.handle = func(ctx context.Context, g *guarded) output {
		in := new(I)
		p := op.bindParameters(g.request, in)
		if p == nil && decoder != nil {
			p = decodeBody(decoder, g.body, in)
		}
		if p != nil {
			return p
		}
		out, err := handler(ctx, in)
		if err != nil {
			return op.problemOf(err)
		}
		return out
	}
	api.mux.HandleFunc(op.method+" "+op.path, func(w http.ResponseWriter, r *http.Request) { api.server.guard(w, r, &op) })
}

// describeResponses adds what huma cannot derive from the type of the output to the responses of op.
func (op *operation) describeResponses(responses map[string]*huma.Response) {
	const plainType = "application/json"
	success := responses["200"]
	if op.mayDeny {
		responses["429"] = &huma.Response{
			Description: "The request is denied or still queued, and the body is the same as with 200. If the cluster is overloaded or " +
				"the caller has reached a bound, the body is an error with the reason OVERLOADED or EXHAUSTED instead.",
			Content: map[string]*huma.MediaType{
				plainType: success.Content[plainType], problemType: responses["default"].Content[problemType],
			},
		}
	}
	if op.responseType != "" {
		success.Content = map[string]*huma.MediaType{op.responseType: success.Content[plainType]}
	}
}

// A guarded is a request that has passed Server.guard.
type guarded struct {
	*guard.HTTPRequest
	config         *Config
	request        *http.Request
	body           []byte
	responseHeader http.Header
}

// guardedKey is the context key of the *guarded.
type guardedKey struct{}

func requestIn(ctx context.Context) *guard.HTTPRequest {
	return ctx.Value(guardedKey{}).(*guarded).HTTPRequest
}

func httpRequestIn(ctx context.Context) *http.Request {
	return ctx.Value(guardedKey{}).(*guarded).request
}

func bodyIn(ctx context.Context) []byte { return ctx.Value(guardedKey{}).(*guarded).body }

func responseHeaderIn(ctx context.Context) http.Header {
	return ctx.Value(guardedKey{}).(*guarded).responseHeader
}

func configIn(ctx context.Context) *Config { return ctx.Value(guardedKey{}).(*guarded).config }

// These functions select the service for call.

func chargesOf(s *service.Services) *service.Services { return s }
func keysOf(s *service.Services) *service.Keys        { return s.Keys }
func edgesOf(s *service.Services) *service.Edges      { return s.Edges }
func adminOf(s *service.Services) *service.Admin      { return s.Admin }

// call passes req through the guard to a method of a service, on behalf of the caller of the operation that ctx belongs to.
func call[S any, Q, R proto.Message](
	ctx context.Context, serviceOf func(*service.Services) S, method func(S, context.Context, Q) (R, error), req Q,
) (R, error) {
	cfg := configIn(ctx)
	return guard.Call(ctx, requestIn(ctx), func(ctx context.Context, req Q) (res R, _ error) {
		if cfg.Services != nil {
			return method(serviceOf(cfg.Services), ctx, req)
		}
		res = res.ProtoReflect().New().Interface().(R)
		return res, cfg.PassOn(ctx, req, res)
	}, req)
}

// convertAll converts each element of a list. The result is not nil, so it is encoded as an array.
func convertAll[From, To any](all []From, convert func(From) To) []To {
	converted := make([]To, len(all))
	for i, one := range all {
		converted[i] = convert(one)
	}
	return converted
}
