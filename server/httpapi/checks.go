package httpapi

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"net/http"
	"reflect"
	"slices"
	"strconv"

	"github.com/tidwall/gjson"
	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/batch"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// jsonLinesType is the media type of a response with one JSON object on each line.
const jsonLinesType = "application/x-ndjson"

// A ChecksRequest is a batch of independent checks, or a retry of some of them. Its first fields are a tkcoordv1.BatchHeader.
type ChecksRequest struct {
	Sequence       string   `json:"sequence" doc:"16 random bytes in hexadecimal, which name the sender's batches."`
	Epochs         []string `json:"epochs,omitempty" maxItems:"16" doc:"The epoch of the sequence at each level. An unknown one is 0."`
	Number         int64    `json:"number" minimum:"1" maximum:"9007199254740991" doc:"The number of the batch in its sequence."`
	Nonce          int64    `json:"nonce" minimum:"0" maximum:"9007199254740991" doc:"A number that no clone of the sender would choose."`
	Unacknowledged []int64  `json:"unacknowledged,omitempty" maxItems:"1024" doc:"The earlier batches that may be retried, ascending."`
	FirstAttempt   bool     `json:"first_attempt,omitempty" doc:"True if the batch was never sent before. It may then skip the log."`

	Checks    []BatchedCheck `json:"checks" maxItems:"1024" doc:"The checks. An invalid one fails no other."`
	Positions []int64        `json:"positions,omitempty" maxItems:"1024" doc:"In a retry of some checks, their positions, ascending."`
}

// A BatchedCheck is a check that does not wait for its turn in its batch.
type BatchedCheck struct {
	Stack
	WaitMs *int64 `json:"wait_ms,omitempty" minimum:"0" maximum:"0" doc:"With 0, the check does not join the queue of a leaky bucket."`
}

// CheckResults is one line of the response to a batch.
type CheckResults struct {
	Results []CheckResult `json:"results" doc:"The checks that have ended since the previous line."`
}

// A CheckResult is what /v1/check would respond to one check of a batch. It has either a decision or a problem.
type CheckResult struct {
	Position uint32                `json:"position" doc:"The position of the check in its batch, counted from 0."`
	Decision *jsonv1.CheckResponse `json:"decision,omitempty" doc:"The body that /v1/check would send, unless the check has failed."`
	Headers  map[string]string     `json:"headers,omitempty" doc:"The headers RateLimit* and Retry-After that /v1/check would send."`
	Problem  *Problem              `json:"problem,omitempty" doc:"The error that /v1/check would send, or a refusal of the header."`
	Epoch    string                `json:"epoch,omitempty" doc:"With the reason SEQUENCE_EPOCH, the epoch that further batches need."`
	Level    int                   `json:"level,omitempty" doc:"The index of that epoch in epochs."`
}

// checksInput is the input of a batch. Each check is decoded by itself, so that an invalid one fails no other.
type checksInput struct {
	request[ChecksRequest]
	// checks has the JSON text of each check. The field Checks of the body stays empty.
	checks []gjson.Result
}

// divideBody implements dividedInput.
func (in *checksInput) divideBody(body []byte) (rest []byte, _ *Problem) {
	if !json.Valid(body) {
		return body, nil // The decoder says what is wrong.
	}
	list := gjson.GetBytes(body, "checks")
	if !list.IsArray() {
		return body, nil
	}
	for _, check := range list.ForEach {
		if len(in.checks) == fsm.MaxBatchItems {
			return nil, invalidf("checks: got more than %d", fsm.MaxBatchItems)
		}
		in.checks = append(in.checks, check)
	}
	return slices.Concat(body[:list.Index], []byte("[]"), body[list.Index+len(list.Raw):]), nil
}

var batchOperation = operation{
	method: http.MethodPost, path: "/v1/checks", id: "check-batch", tag: "Decisions", rpc: throttlekitv1.RateLimiter_Check_FullMethodName,
	summary: "Make several independent checks, which a retry does not count again",
	description: "The response is a stream with one object on each line, and has the status 200 whatever the checks yield. " +
		"The first line has the results that were ready at once. The client packages use this operation.",
	responseType: jsonLinesType,
}

func (s *Server) addBatchOfChecks(api *router) {
	decoder := newBodyDecoder(api.OpenAPI().Components.Schemas, reflect.TypeFor[BatchedCheck]())
	register(api, batchOperation, func(ctx context.Context, in *checksInput) (*checksOutput, error) {
		if len(httpRequestIn(ctx).Header.Values("Idempotency-Key")) > 0 {
			return nil, invalidf("Idempotency-Key: a batch takes none, because its sequence and its number identify it")
		}
		out := &checksOutput{server: s, ctx: ctx, checks: make(map[uint32]*decodedCheck, len(in.checks))}
		return out, out.convertBatch(in, decoder)
	})
}

// checksOutput is the output of a batch, which it decides while it writes the response.
type checksOutput struct {
	// Body only describes a line to huma.
	Body CheckResults

	server *Server
	ctx    context.Context
	batch  batch.Batch
	// checks has the checks by their positions.
	checks map[uint32]*decodedCheck
}

// A decodedCheck is a check of a batch, or the problem with its text.
type decodedCheck struct {
	BatchedCheck
	problem *Problem
}

// convertBatch sets o.batch and o.checks. It fails if the batch as a whole must be refused.
func (o *checksOutput) convertBatch(in *checksInput, decoder *bodyDecoder) error {
	header, err := in.body.convertHeader()
	if err != nil {
		return err
	}
	positions := in.body.Positions
	if len(positions) > 0 && len(positions) != len(in.checks) {
		return invalidf("positions: got %d, want one for each of the %d checks", len(positions), len(in.checks))
	}
	o.batch = batch.Batch{
		Header: header, IsRetry: !in.body.FirstAttempt, Items: make([]batch.Item, len(in.checks)), Bytes: len(bodyIn(o.ctx)),
		SendsLocalResultsEarly: true,
	}
	checks := make([]decodedCheck, len(in.checks))
	for i, text := range in.checks {
		position, err := in.body.positionOf(i)
		if err != nil {
			return err
		}
		check, x := &checks[i], &o.batch.Items[i]
		check.problem = decoder.decode([]byte(text.Raw), reflect.ValueOf(&check.BatchedCheck).Elem())
		if check.problem == nil {
			x.Request = check.toRequest(o.ctx, Waiting{WaitMs: check.WaitMs})
		} else {
			x.Err = errInvalidCheck
		}
		for j := range x.Parts {
			x.Parts[j].ShortenKey()
		}
		x.Once = decide.Once{Position: position, IsOptional: true}
		o.checks[x.Once.Position] = check
	}
	return nil
}

// errInvalidCheck stands for decodedCheck.problem in the metrics.
var errInvalidCheck = wire.Error(codes.InvalidArgument, "the check is invalid", reason.Invalid, nil)

// positionOf returns the position of the check with the index i. r.Positions must be empty, or have that index.
func (r *ChecksRequest) positionOf(i int) (uint32, error) {
	position := int64(i)
	if len(r.Positions) > 0 {
		position = r.Positions[i]
	}
	if position < 0 || position >= fsm.MaxBatchItems {
		return 0, invalidf("positions: got %d, want 0 to %d", position, fsm.MaxBatchItems-1)
	}
	return uint32(position), nil
}

func (r *ChecksRequest) convertHeader() (*tkcoordv1.BatchHeader, error) {
	h := &tkcoordv1.BatchHeader{Number: uint64(r.Number), Nonce: uint64(r.Nonce)}
	id, err := hex.DecodeString(r.Sequence)
	if want := len(fsm.SequenceID{}); err != nil || len(id) != want {
		return nil, invalidf("sequence: got %.40q, want %d hexadecimal digits", r.Sequence, 2*want)
	}
	h.SequenceId = id
	for _, text := range r.Epochs {
		epoch, err := strconv.ParseUint(text, 10, 64)
		if err != nil {
			return nil, invalidf("epochs: got %.32q, want 0 or the epoch from an earlier result", text)
		}
		h.Epochs = append(h.Epochs, epoch)
	}
	for _, number := range r.Unacknowledged {
		if number < 1 {
			return nil, invalidf("unacknowledged: got %d, want the numbers of earlier batches", number)
		}
		h.Unacknowledged = append(h.Unacknowledged, uint64(number))
	}
	return h, nil
}

// write implements output.
func (o *checksOutput) write(w http.ResponseWriter) {
	w.Header().Set("Content-Type", jsonLinesType)
	err := requestIn(o.ctx).RunBatch(o.ctx, func(ctx context.Context) error {
		return o.server.cfg.Batches.Serve(ctx, &o.batch, func(items []*batch.Item, isLast bool) {
			writeJSON(w, &CheckResults{convertAll(items, o.convertResult)})
			if !isLast {
				_ = http.NewResponseController(w).Flush() // It fails only if the client has disconnected.
			}
		})
	})
	if err != nil {
		o.server.respond(w, httpRequestIn(o.ctx), &batchOperation, batchOperation.problemOf(err))
	}
}

// convertResult returns the result for an item that has its outcome.
func (o *checksOutput) convertResult(x *batch.Item) CheckResult {
	check, err := o.checks[x.Once.Position], x.Err
	r := CheckResult{Position: x.Once.Position, Problem: check.problem}
	if err == nil {
		var verdict strategy.StackDecision
		verdict, err = verdictOf(&x.Request, &x.Result)
		if err == nil {
			r.Decision, r.Headers = new(o.server.describeCheck(&check.Stack, verdict, &x.Result)), map[string]string{}
			for _, f := range o.server.limitHeaders(x.Parts[verdict.Binding].Policy, verdict.Decision()) {
				r.Headers[f.Name] = f.Value
			}
			return r
		}
	}
	if r.Problem == nil {
		r.Problem = batchOperation.problemOf(err)
	}
	o.server.noteProblem(httpRequestIn(o.ctx), &batchOperation, r.Problem)
	if retryAfter := r.Problem.headers.Get("Retry-After"); retryAfter != "" {
		r.Headers = map[string]string{"Retry-After": retryAfter}
	}
	if r.Problem.Reason == reason.SequenceEpoch {
		metadata := reason.Info(err).GetMetadata()
		r.Epoch = metadata[reason.EpochKey]
		r.Level, _ = strconv.Atoi(metadata[reason.LevelKey]) // An absent level is 0.
	}
	return r
}
