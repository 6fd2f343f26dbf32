package fsm

import "errors"

// cancelForUndo cancels the reservation that the charge c has made, and releases its permits, because its work has not begun.
// hasCanceled is false if an operator has canceled the reservation before, or if it is forgotten.
func (e *reservationEngine) cancelForUndo(id string, c *Charge) (hasCanceled bool, _ error) {
	settlement, err := e.cancel(id)
	if err != nil && !errors.Is(err, ErrUnknownReservation) {
		return false, err
	}
	e.releasePermits(id, c.Reservation.Owner)
	for i := range c.Parts { // The leader wakes the requests that wait for these keys.
		if p := e.m.lookUpPolicy([]byte(c.Parts[i].Policy)); p.isLive() && c.Parts[i].Estimate {
			e.m.reportKeyChange(p, c.Parts[i].Key)
		}
	}
	return err == nil && !settlement.Repeated, nil
}
