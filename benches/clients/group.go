// A group of clients that behave alike, and the loop in which they repeat a call.

package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// writtenBytesMax ends a group's calls early, which bounds the store.
	writtenBytesMax = 64 << 20
	// backoff follows a failed or cancelled call. It bounds the abandoned work that piles up in a server.
	backoff = 250 * time.Millisecond
)

type group struct {
	Name, Kind           string
	Connections, Callers int // Callers is per connection.
	PauseMs, CancelMs    millis
	Rate                 float64 // The most calls a second of the whole group; 0 for no limit.
	link
	readOptions
	writeOptions
	watchOptions
	leaseOptions

	recorder
	step    *step
	data    *dataSet
	clients []*clientv3.Client
	prefix  string // No other group or step uses it.
	written atomic.Int64
}

// An actor is the measured part of a group's work. Its context ends with the grace period.
type actor func(context.Context)

// A caller makes one call at a time.
type caller struct {
	*clientv3.Client
	number int
	random *rand.Rand
}

type call func(context.Context, caller) error

// prepare opens the group's connections, and sets up what its kind needs.
func (g *group) prepare(s *step) actor {
	g.step, g.data, g.prefix = s, &s.Data, fmt.Sprintf("/%s/%d/", g.Name, len(s.Groups))
	g.clients = make([]*clientv3.Client, g.Connections)
	parallel(g.Connections, func(i int) { g.clients[i] = s.connect(g.link, &g.reconnects) })
	if g.Leased {
		g.lease = grantLongLease(g.clients[0])
	}

	var repeated call
	switch g.Kind {
	case "watch":
		return g.prepareWatchers()
	case "hold leases":
		return g.holdLeases
	case "lock":
		repeated = g.prepareLocks()
	case "compact":
		repeated = compactor()
	default:
		repeated = choose(g.Kind, map[string]call{
			"range":                      g.get,
			"stream a range":             g.getStream,
			"put":                        g.put,
			"transaction":                g.transaction,
			"put and delete":             g.putAndDelete,
			"watch the history":          g.watchHistory,
			"create and cancel watchers": g.createAndCancel,
			"grant and revoke":           g.grantAndRevoke,
			"renew":                      g.renew,
			"defragment":                 defragment,
			"hash":                       hash,
			"save a snapshot":            snapshot,
		})
	}
	return func(ctx context.Context) { g.repeat(ctx, g.clients, g.Connections*g.Callers, repeated) }
}

// repeat lets each caller repeat a call until the step ends. Every caller makes at least one.
func (g *group) repeat(ctx context.Context, clients []*clientv3.Client, callers int, repeated call) {
	interval := g.PauseMs.duration()
	if g.Rate > 0 {
		interval = max(interval, time.Duration(float64(callers)/g.Rate*float64(time.Second)))
	}
	parallel(callers, func(number int) {
		c := caller{clients[number%len(clients)], number, rand.New(rand.NewPCG(uint64(number), 2))}
		// The random phase keeps paced callers from arriving in bursts.
		next := g.step.started.Add(-time.Duration(c.random.Float64() * float64(interval)))
		for {
			next = next.Add(interval)
			if !g.measure(ctx, c, repeated) {
				next = time.Now().Add(max(interval, backoff))
			}
			if next.After(g.step.end) || time.Now().After(g.step.end) || g.written.Load() > writtenBytesMax {
				return
			}
			sleep(ctx, time.Until(next))
		}
	})

	seconds := time.Since(g.step.started).Seconds()
	g.callsPerSecond = float64(g.latency.count.Load()) / seconds
	// Alone, a limit is the rate that etcd reached, so a server can still fall short of it.
	if g.PauseMs == 0 && (g.Rate == 0 || len(g.step.Groups) == 1) && g.CancelMs == 0 {
		g.record("calls", "rate", float64(g.operations.Load())/seconds)
	}
}

// measure makes one call, and reports whether it succeeded. A call without a response counts with the time it waited.
func (g *group) measure(ctx context.Context, c caller, measured call) bool {
	callCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	if g.CancelMs > 0 {
		defer time.AfterFunc(g.CancelMs.duration(), cancel).Stop()
	}

	started := time.Now()
	err := measured(callCtx, c)
	g.latency.add(time.Since(started))
	switch {
	case err != nil && ctx.Err() != nil:
		g.unanswered.Add(1)
	case err != nil && callCtx.Err() == nil:
		g.fail(err)
	default:
		g.operations.Add(1)
	}
	return err == nil
}

// choose looks up the value of an option. An unknown name ends the program.
func choose[T any](name string, choices map[string]T) T {
	choice, known := choices[name]
	if !known {
		check(fmt.Errorf("unknown option %q", name))
	}
	return choice
}

type options []clientv3.OpOption

func (o options) with(enabled bool, option clientv3.OpOption) options {
	if enabled {
		return append(o, option)
	}
	return o
}
