package bench

import (
	"context"
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// enterReservations adds the contender that reserves and settles each request with two gRPC calls.
func (t *contest) enterReservations(cl *cluster) error {
	var clients []tkcoordv1.ChargesClient
	for _, address := range slices.Repeat(cl.Addresses(), connsPerNode) {
		conn, err := dial(address)
		if err != nil {
			return err
		}
		t.onClose(func() { _ = conn.Close() }) // No call is in flight by then.
		clients = append(clients, tkcoordv1.NewChargesClient(conn))
	}
	t.add(settledReservations, checkCallers, cl.cpu, func(ctx context.Context, route int, key string) error {
		return reserveAndSettle(ctx, clients[route%len(clients)], key)
	})
	return nil
}

// reserveAndSettle makes one reservation, which must be allowed, and settles it for half of its estimate.
func reserveAndSettle(ctx context.Context, client tkcoordv1.ChargesClient, key string) error {
	part := &tkcoordv1.ChargePart{Policy: strictPolicy, Key: key, Cost: 2, Estimate: true}
	req := &tkcoordv1.ChargeRequest{Parts: []*tkcoordv1.ChargePart{part}, Reservation: &tkcoordv1.ReservationTerms{}}
	res, err := client.Charge(ctx, req)
	if err != nil {
		return err
	}
	if res.ReservationId == "" {
		return errDenied
	}
	_, err = client.Settle(ctx, &tkcoordv1.SettleRequest{Id: res.ReservationId, Costs: []int64{1}})
	return err
}
