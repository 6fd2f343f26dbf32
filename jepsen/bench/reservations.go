package bench

import (
	"context"
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// reservations compares the processor time that the nodes spend on a reservation and its settlement
// with that of a strict check. All calls are unary gRPC calls on the same number of connections.
func (c *Config) reservations(ctx context.Context, r *Report) error {
	var t contest
	defer t.close()
	cl, err := startCluster(ctx, c, "reservations")
	if err != nil {
		return err
	}
	t.onClose(cl.stop)
	var clients []tkcoordv1.ReservationsClient
	for _, address := range slices.Repeat(cl.Addresses(), connsPerNode) {
		conn, err := dial(address)
		if err != nil {
			return err
		}
		t.onClose(func() { _ = conn.Close() }) // No call is in flight by then.
		clients = append(clients, tkcoordv1.NewReservationsClient(conn))
	}
	t.add(settledReservations, checkCallers, cl.cpu, func(ctx context.Context, route int, key string) error {
		return reserveAndSettle(ctx, clients[route%len(clients)], key)
	})
	if err := t.addUnary(checksBesideReservations, checkCallers, cl, cl.Addresses()...); err != nil {
		return err
	}
	return t.run(ctx, c, r)
}

// reserveAndSettle makes one reservation, which must be allowed, and settles it for half of its estimate.
func reserveAndSettle(ctx context.Context, client tkcoordv1.ReservationsClient, key string) error {
	part := &tkcoordv1.ReservationPart{Policy: strictPolicy, Key: key, Cost: 2}
	res, err := client.Reserve(ctx, &tkcoordv1.ReserveRequest{Parts: []*tkcoordv1.ReservationPart{part}})
	if err != nil {
		return err
	}
	if res.Id == "" {
		return errDenied
	}
	_, err = client.Settle(ctx, &tkcoordv1.SettleRequest{Id: res.Id, Costs: []int64{1}})
	return err
}
