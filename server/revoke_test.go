package server_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// The holder is in a region and never releases its lock. It learns of the revocation although the root's leader fails,
// and the next holder gets the lock only when the TTL has ended.
func TestRevokePermits(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const ttl = 20 * time.Second
		root := testcluster.NewCluster(t, "version: 2\npolicies:\n  deploy: {concurrency: {limit: 1}}\n", testcluster.WithNodes(3))
		region := root.NewRegion("eu")
		acquire := func(c *testcluster.Cluster) *edge.Permit {
			s, err := c.NewEdge().Semaphore("deploy", edge.SemaphoreOptions{TTL: ttl})
			if err != nil {
				t.Fatal(err)
			}
			ctx, cancel := context.WithTimeout(t.Context(), 2*ttl)
			defer cancel()
			p, err := s.Acquire(ctx, "", 1)
			if err != nil {
				t.Fatal(err)
			}
			return p
		}
		stuck := acquire(region)
		defer stuck.Release()
		req := &tkcoordv1.RevokeHolderRequest{Policy: "deploy", Token: stuck.Token()}
		if _, err := tkcoordv1.NewAdminClient(region.Conn()).RevokeHolder(t.Context(), req); reason.Of(err) != reason.Region {
			t.Errorf("the region has returned %v, want a referral to the root", err)
		}
		revokedAt := time.Now()
		res, err := tkcoordv1.NewAdminClient(root.Conn()).RevokeHolder(t.Context(), req)
		left := time.Duration(res.GetHolder().GetExpiresInMs()) * time.Millisecond
		if err != nil || !res.Holder.Revoked || left < ttl-time.Second || left > ttl {
			t.Fatalf("got %v, %v", res, err)
		}
		root.Leader().Kill()
		time.Sleep(ttl / 2)
		if cause := context.Cause(stuck.Context()); stuck.Held() || !errors.Is(cause, edge.ErrLost) {
			t.Errorf("half a TTL after the revocation, the cause of the holder's context is %v", cause)
		}
		next := acquire(root)
		defer next.Release()
		if waited := time.Since(revokedAt); waited < left || next.Token() <= stuck.Token() {
			t.Errorf("the next holder got token %d after %v, and token %d was valid for %v", next.Token(), waited, stuck.Token(), left)
		}
	})
}

// An operator must be able to tell whose permits a token stands for, even if the client has given no name.
func TestUnnamedHolderIsShownAsItsCaller(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, "version: 2\npolicies:\n  deploy: {concurrency: {limit: 1}}\n")
		askHTTP(t, c, c.Nodes[0].APIURL()+"/v1/permits/acquire", `{"policy": "deploy"}`)
		res, err := tkcoordv1.NewAdminClient(c.Conn()).GetOccupancy(t.Context(), &tkcoordv1.GetOccupancyRequest{Policy: "deploy"})
		if err != nil || len(res.Queue) != 1 || res.Queue[0].Holder != "anonymous" {
			t.Errorf("the occupancy is %v, %v", res, err)
		}
	})
}

// The slot of a ThrottleKit client is listed with a token. After its revocation, a heartbeat reports it as reclaimed.
func TestRevokeSlot(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		conn := testcluster.NewCluster(t, "version: 2\npolicies:\n  jobs: {concurrency: {limit: 1, perKey: true}}\n").Conn()
		client, admin := throttlekitv1.NewRateLimiterClient(conn), tkcoordv1.NewAdminClient(conn)
		var ids []string
		for _, key := range []string{"ann", "bob"} {
			res, err := client.Admit(t.Context(), &throttlekitv1.AdmitRequest{Policy: "jobs", Key: key})
			if err != nil {
				t.Fatal(err)
			}
			ids = append(ids, res.LeaseId)
		}
		o, err := admin.GetOccupancy(t.Context(), &tkcoordv1.GetOccupancyRequest{Policy: "jobs", Key: "bob"})
		if err != nil || len(o.SlotHolders) != 1 {
			t.Fatalf("got %v, %v; want one slot", o, err)
		}
		req := &tkcoordv1.RevokeHolderRequest{Policy: "jobs", Token: o.SlotHolders[0].Token}
		if _, err := admin.RevokeHolder(t.Context(), req); err != nil {
			t.Fatal(err)
		}
		beat, err := client.Heartbeat(t.Context(), &throttlekitv1.HeartbeatRequest{LeaseIds: ids})
		if err != nil || len(beat.ReclaimedIds) != 1 || beat.ReclaimedIds[0] != ids[1] {
			t.Errorf("got %v, %v; want %s to be reclaimed", beat, err, ids[1])
		}
	})
}
