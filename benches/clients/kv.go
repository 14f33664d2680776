// The calls of the KV and Maintenance services.

package main

import (
	"context"
	"fmt"
	"io"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

type readOptions struct {
	Span, SortBy, Filter                                       string
	Limit                                                      int64
	Descending, KeysOnly, CountOnly, Serializable, OldRevision bool
	ChunkPauseMs                                               millis
}

type writeOptions struct {
	Target, Compare                          string
	ValueBytes, Puts, Deletes, Nesting       int
	PrevKV, Leased, IgnoreValue, IgnoreLease bool
	CompareAll, Fails                        bool

	lease clientv3.LeaseID
}

var sortTargets = map[string]clientv3.SortTarget{
	"key":          clientv3.SortByKey,
	"version":      clientv3.SortByVersion,
	"creation":     clientv3.SortByCreateRevision,
	"modification": clientv3.SortByModRevision,
	"value":        clientv3.SortByValue,
}

var filters = map[string]func(int64) clientv3.OpOption{
	"min_mod_revision":    clientv3.WithMinModRev,
	"max_mod_revision":    clientv3.WithMaxModRev,
	"min_create_revision": clientv3.WithMinCreateRev,
	"max_create_revision": clientv3.WithMaxCreateRev,
}

// read returns the key and the options of the group's next range.
func (g *group) read(c caller) (string, options) {
	o := options{clientv3.WithLimit(g.Limit)}.
		with(g.KeysOnly, clientv3.WithKeysOnly()).
		with(g.CountOnly, clientv3.WithCountOnly()).
		with(g.Serializable, clientv3.WithSerializable()).
		with(g.OldRevision, clientv3.WithRev(g.data.oldRevision))
	if g.SortBy != "" {
		order := clientv3.SortAscend
		if g.Descending {
			order = clientv3.SortDescend
		}
		o = append(o, clientv3.WithSort(choose(g.SortBy, sortTargets), order))
	}
	if g.Filter != "" {
		o = append(o, choose(g.Filter, filters)(g.data.lastRevision/2))
	}

	first, end := c.random.IntN(g.data.Keys), clientv3.GetPrefixRangeEnd(dataPrefix)
	span := choose(g.Span, map[string][2]string{
		"one key":           {g.data.key(first), ""},
		"100 keys":          {g.data.key(first), g.data.key(first + 100)},
		"from a random key": {g.data.key(first), end},
		"all keys":          {dataPrefix, end},
		"100 KB":            {largeKey, ""},
	})
	return span[0], append(o, clientv3.WithRange(span[1]))
}

func (g *group) get(ctx context.Context, c caller) error {
	key, o := g.read(c)
	_, err := c.Get(ctx, key, o...)
	return err
}

func (g *group) getStream(ctx context.Context, c caller) error {
	key, o := g.read(c)
	chunks, err := c.GetStream(ctx, key, o...)
	if err != nil {
		return err
	}
	// Servers cut a range into different chunks, so a pause after each would not be the same load.
	pause := g.ChunkPauseMs.duration()
	for chunk := range chunks {
		sleep(ctx, pause)
		pause, err = 0, chunk.Err()
	}
	return err
}

// newValue returns a value for a put, and counts it towards the group's limit.
func (g *group) newValue(c caller) string {
	g.written.Add(int64(g.data.KeyBytes + g.ValueBytes + pairOverheadBytes))
	return g.data.value(c.random, g.ValueBytes)
}

// puts returns puts of distinct keys.
func (g *group) puts(c caller, count int) (ops []clientv3.Op) {
	o := options{clientv3.WithLease(g.lease)}.
		with(g.PrevKV, clientv3.WithPrevKV()).
		with(g.IgnoreValue, clientv3.WithIgnoreValue()).
		with(g.IgnoreLease, clientv3.WithIgnoreLease())
	first := c.random.IntN(1 << 40)
	key := choose(g.Target, map[string]func(int) string{
		"the data set":  func(i int) string { return g.data.key((first + i) % g.data.Keys) },
		"new keys":      func(i int) string { return g.data.pad(fmt.Sprint(g.prefix, first+i)) },
		"the same keys": func(i int) string { return g.data.pad(fmt.Sprint(g.prefix, i)) },
	})
	for i := range count {
		value := g.newValue(c)
		if g.IgnoreValue {
			// The server stores the previous value again.
			bytesWritten.Add(int64(len(value)))
			value = ""
		}
		ops = append(ops, put(key(i), value, o...))
	}
	return ops
}

func (g *group) put(ctx context.Context, c caller) error {
	_, err := c.Do(ctx, g.puts(c, 1)[0])
	return err
}

func (g *group) transaction(ctx context.Context, c caller) error {
	var ops []clientv3.Op
	if g.Puts > 0 {
		ops = g.puts(c, g.Puts)
	}
	// Each delete has a put of another key beside it, for later transactions to delete.
	half := c.random.IntN(2)
	for i := range g.Deletes {
		o := options{}.with(g.PrevKV, clientv3.WithPrevKV())
		deleted, created := fmt.Sprint(g.prefix, half, "/", i), fmt.Sprint(g.prefix, 1-half, "/", i)
		ops = append(ops, clientv3.OpDelete(deleted, o...), put(created, "v"))
	}
	if g.Span != "" {
		key, o := g.read(c)
		ops = append(ops, clientv3.OpGet(key, o...))
	}
	for range g.Nesting {
		ops = []clientv3.Op{clientv3.OpTxn(nil, ops, nil)}
	}

	txn := c.Txn(ctx)
	if g.Compare != "" {
		txn = txn.If(g.comparison(c))
	}
	if g.Fails {
		txn = txn.Else(ops...)
	} else {
		txn = txn.Then(ops...)
	}
	_, err := txn.Commit()
	return err
}

// comparison compares keys with an operand that none of them has, so its result is known.
func (g *group) comparison(c caller) clientv3.Cmp {
	target := choose(g.Compare, map[string]func(string) clientv3.Cmp{
		"version":      clientv3.Version,
		"creation":     clientv3.CreateRevision,
		"modification": clientv3.ModRevision,
		"value":        clientv3.Value,
		"lease":        clientv3.LeaseValue,
	})
	keys, operator := target(g.data.key(c.random.IntN(g.data.Keys))), "!="
	if g.CompareAll {
		keys = target(dataPrefix).WithPrefix()
	}
	if g.Fails {
		operator = "="
	}
	if g.Compare == "value" {
		return clientv3.Compare(keys, operator, "absent")
	}
	return clientv3.Compare(keys, operator, -1)
}

func (g *group) putAndDelete(ctx context.Context, c caller) error {
	prefix := fmt.Sprint(g.prefix, c.number, "/")
	var ops []clientv3.Op
	for range g.Puts {
		ops = append(ops, put(g.data.pad(fmt.Sprint(prefix, c.random.Uint64())), g.newValue(c)))
	}
	if _, err := c.Txn(ctx).Then(ops...).Commit(); err != nil {
		return err
	}
	_, err := c.Delete(ctx, prefix, options{clientv3.WithPrefix()}.with(g.PrevKV, clientv3.WithPrevKV())...)
	return err
}

// compactor returns a call for a single caller. Like Kubernetes, it compacts to the revision of its previous call.
func compactor() call {
	var previous int64
	return func(ctx context.Context, c caller) error {
		response, err := c.Put(ctx, "/compaction", "")
		if err != nil {
			return err
		}
		if previous > 0 {
			_, err = c.Compact(ctx, previous, clientv3.WithCompactPhysical())
		}
		previous = response.Header.Revision
		return err
	}
}

// maintenance uses the caller's connection, whereas the Go client would open another for each call.
func (c caller) maintenance() pb.MaintenanceClient {
	return pb.NewMaintenanceClient(c.ActiveConnection())
}

func defragment(ctx context.Context, c caller) error {
	_, err := c.maintenance().Defragment(ctx, &pb.DefragmentRequest{})
	return err
}

func hash(ctx context.Context, c caller) error {
	_, err := c.maintenance().HashKV(ctx, &pb.HashKVRequest{})
	return err
}

func snapshot(ctx context.Context, c caller) error {
	response, err := c.SnapshotWithVersion(ctx)
	if err != nil {
		return err
	}
	defer response.Snapshot.Close()
	_, err = io.Copy(io.Discard, response.Snapshot)
	return err
}
