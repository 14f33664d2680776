// Leases and locks.

package main

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	// shortTTLSeconds is the least that etcd grants.
	shortTTLSeconds = 2
	// longTTLSeconds outlasts every workload.
	longTTLSeconds = 3600
)

type leaseOptions struct {
	Leases, Locks        int
	Abandoned, InDataSet bool
}

func grantLongLease(client *clientv3.Client) clientv3.LeaseID {
	lease, err := client.Grant(context.Background(), longTTLSeconds)
	check(err)
	return lease.ID
}

// grant grants a lease and attaches keys to it.
func (g *group) grant(ctx context.Context, c caller, ttlSeconds int64) (clientv3.LeaseID, error) {
	lease, err := c.Grant(ctx, ttlSeconds)
	if err != nil {
		return 0, err
	}
	var ops []clientv3.Op
	for i := range g.Puts {
		ops = append(ops, put(g.leasedKey(lease.ID, i), "v", clientv3.WithLease(lease.ID)))
	}
	_, err = c.Txn(ctx).Then(ops...).Commit()
	return lease.ID, err
}

func (g *group) leasedKey(id clientv3.LeaseID, number int) string {
	return fmt.Sprintf("%s%016x/%d", g.prefix, id, number)
}

func (g *group) grantAndRevoke(ctx context.Context, c caller) error {
	id, err := g.grant(ctx, c, longTTLSeconds)
	if err == nil {
		_, err = c.KeepAliveOnce(ctx, id)
	}
	if err == nil {
		_, err = c.TimeToLive(ctx, id, clientv3.WithAttachedKeys())
	}
	if err == nil {
		_, err = c.Revoke(ctx, id)
	}
	return err
}

// renew renews the lease of a group that has the option Leased.
func (g *group) renew(ctx context.Context, c caller) error {
	_, err := c.KeepAliveOnce(ctx, g.lease)
	return err
}

// holdLeases grants short leases. It either renews them and counts those that expire nevertheless, or abandons them
// and measures how late they expire.
func (g *group) holdLeases(ctx context.Context) {
	var deadlines sync.Map // By the first key of each lease that has not expired.
	var expired atomic.Int64
	deletions := g.step.connect(link{}, nil).Watch(ctx, g.prefix, clientv3.WithPrefix(), clientv3.WithFilterPut())
	go func() {
		for response := range deletions {
			for _, event := range response.Events {
				if deadline, found := deadlines.LoadAndDelete(string(event.Kv.Key)); found {
					if g.Abandoned {
						g.expiryDelay.add(time.Since(deadline.(time.Time)))
					}
					expired.Add(1)
				}
			}
		}
	}()

	hold := func(callCtx context.Context, c caller) error {
		deadline := time.Now().Add(shortTTLSeconds * time.Second)
		id, err := g.grant(callCtx, c, shortTTLSeconds)
		if err != nil {
			return err
		}
		deadlines.Store(g.leasedKey(id, 0), deadline)
		if !g.Abandoned {
			_, err = c.KeepAlive(ctx, id)
		}
		return err
	}
	callers := g.Connections * g.Callers
	parallel(callers, func(number int) {
		for i := number; i < g.Leases && time.Now().Before(g.step.end); i += callers {
			g.measure(ctx, caller{Client: g.clients[number%g.Connections]}, hold)
		}
	})

	if !g.Abandoned {
		sleep(ctx, time.Until(g.step.end))
		g.record("leases that expired despite renewals", "count", float64(expired.Load()))
		return
	}
	for expired.Load() < g.operations.Load() && ctx.Err() == nil {
		sleep(ctx, pollInterval)
	}
	// A lease that is still there counts with its delay so far.
	for _, deadline := range deadlines.Range {
		g.expiryDelay.add(time.Since(deadline.(time.Time)))
	}
}

// prepareLocks gives each caller a session. The call takes a lock and releases it.
func (g *group) prepareLocks() call {
	mutexes := make([]*concurrency.Mutex, g.Connections*g.Callers)
	parallel(len(mutexes), func(i int) {
		client := g.clients[i%g.Connections]
		session, err := concurrency.NewSession(client, concurrency.WithLease(grantLongLease(client)))
		check(err)
		name := fmt.Sprint(g.prefix, i%g.Locks)
		if g.InDataSet {
			name = deletedBefore
		}
		mutexes[i] = concurrency.NewMutex(session, name)
	})
	return func(ctx context.Context, c caller) error {
		bytesWritten.Add(2 * pairOverheadBytes)
		if err := mutexes[c.number].Lock(ctx); err != nil {
			return err
		}
		// A cancelled release would block all other callers.
		return mutexes[c.number].Unlock(context.WithoutCancel(ctx))
	}
}
