// Watchers: of live writes, of the history, and short-lived ones.

package main

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"
)

const (
	progressInterval = 100 * time.Millisecond
	pollInterval     = 5 * time.Millisecond
)

var errWatchEnded = errors.New("the watch has ended")

type watchOptions struct {
	Watchers, Writers                                      int
	OwnKeys, Fragment, NoDeletes, NoPuts, RequestsProgress bool
}

func (g *group) watcherOptions() options {
	return options{}.
		with(!g.OwnKeys, clientv3.WithPrefix()).
		with(g.PrevKV, clientv3.WithPrevKV()).
		with(g.Fragment, clientv3.WithFragment()).
		with(g.NoDeletes, clientv3.WithFilterDelete()).
		with(g.NoPuts, clientv3.WithFilterPut())
}

// prepareWatchers creates the watchers. Each of the group's callers is a stream. The actor runs the writers, which
// have a direct connection, and waits for their events.
func (g *group) prepareWatchers() actor {
	// The Go client opens a stream for each distinct set of metadata.
	streamContext := func(stream int) context.Context {
		return metadata.AppendToOutgoingContext(context.Background(), "stream", fmt.Sprint(stream))
	}
	progress := make(chan struct{}, 1)
	parallel(g.Watchers, func(i int) {
		key, stream := g.prefix, i%(g.Connections*g.Callers)
		if g.OwnKeys {
			key = g.watchedKey(i)
		}
		o := append(g.watcherOptions(), clientv3.WithCreatedNotify())
		responses := g.clients[stream%g.Connections].Watch(streamContext(stream), key, o...)
		if created := <-responses; !created.Created {
			g.fail(cmp.Or(created.Err(), errWatchEnded))
		} else if i == 0 {
			go g.receive(responses, progress)
		} else {
			go g.receive(responses, nil)
		}
	})
	writer := g.step.connect(link{}, &g.reconnects)

	return func(ctx context.Context) {
		var requests sync.WaitGroup
		if g.RequestsProgress {
			requests.Go(func() { g.requestProgress(ctx, streamContext(0), progress) })
		}
		g.writeEvents(ctx, writer)
		requests.Wait()
	}
}

func (g *group) watchedKey(number int) string { return g.data.pad(fmt.Sprint(g.prefix, number)) }

// writeEvents puts values that begin with the time of their put.
func (g *group) writeEvents(ctx context.Context, writer *clientv3.Client) {
	var writes atomic.Int64
	g.repeat(ctx, []*clientv3.Client{writer}, g.Writers, func(ctx context.Context, c caller) error {
		value := []byte(g.newValue(c))
		binary.LittleEndian.PutUint64(value, uint64(time.Now().UnixNano()))
		_, err := c.Do(ctx, put(g.watchedKey(c.random.IntN(g.Watchers)), string(value)))
		if err == nil {
			writes.Add(1)
		}
		return err
	})
	if g.NoPuts {
		return
	}

	expected, received := max(1, writes.Load()), &g.eventDelay.count
	if !g.OwnKeys {
		expected *= int64(g.Watchers)
	}
	g.record("events received when the writers stop", "share", 100*float64(received.Load())/float64(expected))
	for received.Load() < expected && ctx.Err() == nil {
		sleep(ctx, pollInterval)
	}
	g.record("events", "rate", float64(received.Load())/time.Since(g.step.started).Seconds())
}

func (g *group) receive(responses clientv3.WatchChan, progress chan<- struct{}) {
	var err error
	for response := range responses {
		now := time.Now().UnixNano()
		for _, event := range response.Events {
			g.eventDelay.add(time.Duration(now - int64(binary.LittleEndian.Uint64(event.Kv.Value))))
		}
		if response.IsProgressNotify() {
			select {
			case progress <- struct{}{}:
			default:
			}
		}
		err = response.Err()
	}
	g.fail(cmp.Or(err, errWatchEnded))
}

// requestProgress measures the time until a progress response. Like Kubernetes, it repeats the request, because etcd
// ignores one while a watcher lags.
func (g *group) requestProgress(ctx, stream context.Context, progress <-chan struct{}) {
	for time.Now().Before(g.step.end) {
		// Discards a response to a repeated request.
		if len(progress) > 0 {
			<-progress
		}
		started := time.Now()
		for answered := false; !answered && ctx.Err() == nil; {
			if err := g.clients[0].RequestProgress(stream); err != nil {
				g.fail(err)
			}
			select {
			case <-progress:
				answered = true
			case <-time.After(progressInterval):
			}
		}
		// Each repeated request counts. Otherwise one quick response would outweigh a wait for the rest of the step.
		for waited := time.Since(started); waited > 0; waited -= progressInterval {
			g.progressDelay.add(waited)
		}
		sleep(ctx, progressInterval)
	}
}

// watchHistory reads all changes of the data set that are not compacted.
func (g *group) watchHistory(ctx context.Context, c caller) error {
	first := int64(1)
	if g.data.Compacted {
		first = g.data.oldRevision
	}
	for response := range c.Watch(ctx, dataPrefix, append(g.watcherOptions(), clientv3.WithRev(first))...) {
		if err := response.Err(); err != nil {
			return err
		}
		if n := len(response.Events); n > 0 && response.Events[n-1].Kv.ModRevision >= g.data.lastRevision {
			return nil
		}
	}
	return errWatchEnded
}

// createAndCancel creates watchers on a new stream, and then cancels them. It uses gRPC directly, because the Go
// client waits a round trip for each new watcher, and does not show when a cancellation is complete.
func (g *group) createAndCancel(ctx context.Context, c caller) error {
	stream, err := pb.NewWatchClient(c.ActiveConnection()).Watch(ctx)
	if err != nil {
		return err
	}
	create := func(id int) *pb.WatchRequest {
		request := &pb.WatchCreateRequest{Key: []byte(g.watchedKey(id)), WatchId: int64(id), ProgressNotify: true}
		if !g.OwnKeys {
			request.Key, request.RangeEnd = []byte(g.prefix), []byte(clientv3.GetPrefixRangeEnd(g.prefix))
		}
		return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: request}}
	}
	cancel := func(id int) *pb.WatchRequest {
		request := &pb.WatchCancelRequest{WatchId: int64(id)}
		return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: request}}
	}

	for _, request := range []func(int) *pb.WatchRequest{create, cancel} {
		sent := make(chan struct{})
		go func() {
			defer close(sent)
			// Recv reports why a stream has failed.
			for id := 1; id <= g.Watchers && stream.Send(request(id)) == nil; id++ {
			}
		}()
		for left := g.Watchers; left > 0; {
			switch response, err := stream.Recv(); {
			case err != nil:
				return err
			case response.Created && response.Canceled:
				return errors.New(response.CancelReason)
			case response.Created || response.Canceled:
				left--
			}
		}
		<-sent
	}
	return nil
}
