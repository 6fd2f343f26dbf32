package workload

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/history"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
)

// A Region names a region of the run, with the addresses of its nodes.
type Region struct {
	Name      string   `json:"name"`
	Addresses []string `json:"addresses"`
}

// Each region has these ordinary users under each policy of PublicLoad.UserPolicies. Such a policy must
// admit about 10 units a second.
const (
	// A light user sends a request with a cost of 1 every lightPause, which never exceeds half of its limit.
	lightUsers = 12
	lightPause = 700 * time.Millisecond
	// The first heavy user needs 70 % of its limit, and the second 140 %, so their keys are renewed again and again.
	heavyUsers = 2
	heavyPause = 140 * time.Millisecond
	// A surging user is a light user until its turn, which comes surgeEvery after that of the previous one. For
	// surgeTime, it then wants more than its limit both in its region and at the root. So in any outage, both
	// halves of some key are used up.
	surgingUsers = 12
	surgeEvery   = 2 * time.Second
	surgeTime    = 3 * time.Second
	surgePause   = 175 * time.Millisecond
	surgeCost    = 3
)

// A user is one key, with the region in which it lives.
type user struct {
	policy, region string
	// number counts the surging users first, then the light ones, and then the heavy ones.
	number int
}

// isSurging reports whether it is the user's turn. All programs of a run read the same clock.
func (u user) isSurging(now history.Time) bool {
	const round = surgingUsers * surgeEvery
	return u.number < surgingUsers && (time.Duration(now)+time.Duration(u.number)*surgeEvery)%round < surgeTime
}

// demand returns the cost of the user's request at now, and the time until its next one.
func (u user) demand(now history.Time) (cost int64, pause time.Duration) {
	switch heavy := u.number - surgingUsers - lightUsers; {
	case heavy >= 0:
		return 1, heavyPause / time.Duration(1+heavy)
	case u.isSurging(now):
		return surgeCost, surgePause
	}
	return 1, lightPause
}

// serveOrdinaryUsers sends those requests of all users that arrive at the program's own cluster, until ctx ends.
// While a region is down, every second one of its users moves to the next region, as by a load balancer.
func (r *program) serveOrdinaryUsers(ctx context.Context, endpoints []publicEndpoint) error {
	var work sync.WaitGroup
	lane := r.Public.Clients + r.Public.Holders
	for i, region := range r.Regions {
		arrives := func(user) bool { return region.Name == r.Region }
		switch r.Region {
		case "":
			arrives = func(u user) bool { return u.isSurging(history.Now()) }
		case r.Regions[(i+1)%len(r.Regions)].Name:
			var nodes []*grpc.ClientConn
			for _, address := range region.Addresses {
				conn, err := r.dial(address)
				if err != nil {
					return err
				}
				defer conn.Close()
				nodes = append(nodes, conn)
			}
			arrives = func(u user) bool { return u.number%2 == 0 && areDown(nodes) }
		}
		for _, name := range r.Public.UserPolicies {
			for number := range surgingUsers + lightUsers + heavyUsers {
				c := &caller{program: r, endpoints: endpoints, lane: lane, random: rand.New(rand.NewPCG(r.Seed, uint64(7000+lane)))}
				work.Go(func() { c.serveUser(ctx, user{name, region.Name, number}, arrives) })
				lane++
			}
		}
	}
	work.Wait()
	return nil
}

// areDown reports whether the latest attempt to connect has failed for all nodes.
func areDown(nodes []*grpc.ClientConn) bool {
	down := true
	for _, conn := range nodes {
		conn.Connect()
		down = down && conn.GetState() == connectivity.TransientFailure
	}
	return down
}

// serveUser sends those requests of one user for which arrives is true, one at a time.
func (c *caller) serveUser(ctx context.Context, u user, arrives func(user) bool) {
	next := time.NewTimer(time.Duration(c.random.Int64N(int64(lightPause))))
	defer next.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-next.C:
		}
		cost, pause := u.demand(history.Now())
		next.Reset(pause)
		if arrives(u) {
			c.call(history.Public{Method: history.Check, Policy: u.policy, Keys: []string{fmt.Sprint(u.region, u.number)}, Amount: cost})
		}
	}
}
