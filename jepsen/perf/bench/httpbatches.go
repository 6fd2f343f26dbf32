package bench

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
)

// batchSenders is the number of batches in progress, as in the client packages.
const batchSenders = 2

// enterHTTPBatches adds the contender whose concurrent checks share requests to /v1/checks at the first node of a cluster.
func (t *contest) enterHTTPBatches(ctx context.Context, cl *cluster) error {
	addresses, err := cl.listeners(ctx, "api")
	if err != nil {
		return err
	}
	client, queue := &http.Client{Transport: &http.Transport{}}, make(chan *queuedCheck, checkCallers)
	ctx, cancel := context.WithCancel(ctx)
	var senders sync.WaitGroup
	for range batchSenders {
		s := &batchSender{client: client, url: "http://" + addresses[0] + "/v1/checks", sequence: make([]byte, 16), epoch: "0"}
		_, _ = rand.Read(s.sequence) // Read never fails.
		senders.Go(func() { s.run(ctx, queue) })
	}
	t.onClose(func() {
		cancel()
		senders.Wait()
		client.CloseIdleConnections()
	})
	t.addTwice(batchedHTTPChecks, cl.cpu, func(_ context.Context, _ int, key string) error {
		check := &queuedCheck{checkBody(strictPolicy, key), make(chan error, 1)}
		queue <- check // The queue has room for all callers.
		select {
		case err := <-check.done:
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	})
	return nil
}

// A queuedCheck is a check whose caller waits for one value from done.
type queuedCheck struct {
	body string
	done chan error
}

// A batchSender sends one batch at a time, in a sequence of its own.
type batchSender struct {
	client   *http.Client
	url      string
	sequence []byte
	epoch    string
	number   int
}

// errNewEpoch means that a batch has to be sent again under a new number.
var errNewEpoch = errors.New("the sequence has another epoch")

// run sends all checks that are in the queue as one batch, until ctx ends.
func (s *batchSender) run(ctx context.Context, queue <-chan *queuedCheck) {
	for {
		var checks []*queuedCheck
		select {
		case check := <-queue:
			checks = append(checks, check)
		case <-ctx.Done():
			return
		}
		for isEmpty := false; !isEmpty; {
			select {
			case check := <-queue:
				checks = append(checks, check)
			default:
				isEmpty = true
			}
		}
		err := s.send(ctx, checks)
		if errors.Is(err, errNewEpoch) {
			err = s.send(ctx, checks)
		}
		for _, check := range checks {
			check.done <- err
		}
	}
}

// send sends a batch, all of whose checks must be allowed.
func (s *batchSender) send(ctx context.Context, checks []*queuedCheck) error {
	bodies := make([]string, len(checks))
	for i, check := range checks {
		bodies[i] = check.body
	}
	s.number++
	const format = `{"sequence": "%x", "epochs": [%q], "number": %d, "nonce": 0, "first_attempt": true, "checks": [%s]}`
	body := fmt.Sprintf(format, s.sequence, s.epoch, s.number, strings.Join(bodies, ","))
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, s.url, strings.NewReader(body))
	if err != nil {
		return err
	}
	res, err := s.client.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	if err != nil || bytes.Count(text, []byte(`"allowed":true`)) == len(checks) {
		return err
	}
	for line := range bytes.Lines(text) {
		var refusal struct{ Results []struct{ Epoch string } }
		if json.Unmarshal(line, &refusal) == nil && len(refusal.Results) > 0 && refusal.Results[0].Epoch != "" {
			s.epoch = refusal.Results[0].Epoch
			return errNewEpoch
		}
	}
	return fmt.Errorf("%w: %s %.500s", errDenied, res.Status, text)
}
