// The data set: its keys, values and history.

package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	dataPrefix = "/data/"
	// oldRevisionKey is written after the first version of every key, and again before a compaction.
	oldRevisionKey = "/old"
	// lastKey is the data set's last write.
	lastKey = dataPrefix + "m~"
	// deletedBefore is the directory of deleted keys that sort before the live ones.
	deletedBefore = dataPrefix + "a"
	// largeKey has a value of 100 KB, for the bystander.
	largeKey = "/large"

	batchKeysMax    = 100
	batchBytesMax   = 1 << 20
	batchesInFlight = 8
	deletesPerBatch = 20
	// pairOverheadBytes is roughly what a server stores for a pair beside its key and value.
	pairOverheadBytes = 100
)

type dataSet struct {
	Keys, KeyBytes, ValueBytes, Versions, Deleted int
	DeletedAt                                     string
	Documents, Shuffled, Compacted, Defragmented  bool

	oldRevision, lastRevision int64
}

// template is the part that all documents have in common.
var template = sync.OnceValue(func() string {
	var text strings.Builder
	for random := rand.New(rand.NewPCG(1, 1)); text.Len() < 64<<10; {
		fmt.Fprintf(&text, `"field-%x":"setting-%x",`, random.IntN(1<<24), random.IntN(1<<24))
	}
	return text.String()
})

func (d *dataSet) pad(key string) string {
	return key + strings.Repeat("-", max(0, d.KeyBytes-len(key)))
}

func (d *dataSet) key(number int) string { return d.pad(fmt.Sprintf("%sm%08d", dataPrefix, number)) }

func (d *dataSet) value(random *rand.Rand, size int) string {
	var value strings.Builder
	value.Grow(size + 64)
	if d.Documents {
		fmt.Fprintf(&value, `{"kind":"Document","id":"%016x",`, random.Uint64())
	}
	for word := make([]byte, 0, 8); value.Len() < size; {
		if d.Documents {
			value.WriteString(template()[:min(size-value.Len(), len(template()))])
		} else {
			value.Write(binary.LittleEndian.AppendUint64(word, random.Uint64()))
		}
	}
	return value.String()[:size]
}

// deletedPrefix is the prefix of one batch of deleted keys.
func (d *dataSet) deletedPrefix(batch int) string {
	place := choose(d.DeletedAt, map[string]string{
		"before": deletedBefore + "/",
		"among":  d.key(batch * batchKeysMax * d.Keys / d.Deleted),
		"after":  dataPrefix + "z",
	})
	return fmt.Sprintf("%s%05d/", place, batch)
}

func put(key, value string, options ...clientv3.OpOption) clientv3.Op {
	bytesWritten.Add(int64(len(key) + len(value) + pairOverheadBytes))
	return clientv3.OpPut(key, value, options...)
}

func (d *dataSet) load(client *clientv3.Client, result *report) {
	ctx, started := context.Background(), time.Now()
	commit := func(ops ...clientv3.Op) int64 {
		response, err := client.Txn(ctx).Then(ops...).Commit()
		check(err)
		return response.Header.Revision
	}
	commitAll := func(count, perBatch int, op func(int) clientv3.Op) {
		parallel(batchesInFlight, func(writer int) {
			for first := writer * perBatch; first < count; first += batchesInFlight * perBatch {
				var ops []clientv3.Op
				for i := first; i < min(first+perBatch, count); i++ {
					ops = append(ops, op(i))
				}
				commit(ops...)
			}
		})
		result.Operations += int64(count)
	}

	random := rand.New(rand.NewPCG(0, 0))
	commit(put(largeKey, d.value(random, 100_000)))
	commitAll(d.Deleted, batchKeysMax, func(i int) clientv3.Op {
		return put(d.pad(fmt.Sprint(d.deletedPrefix(i/batchKeysMax), i%batchKeysMax)), "v")
	})
	for version := range d.Versions {
		order := random.Perm(d.Keys)
		commitAll(d.Keys, min(batchKeysMax, batchBytesMax/(d.KeyBytes+d.ValueBytes)), func(i int) clientv3.Op {
			if d.Shuffled {
				i = order[i]
			}
			return put(d.key(i), d.value(rand.New(rand.NewPCG(uint64(version), uint64(i))), d.ValueBytes))
		})
		if version == 0 {
			commit(put(oldRevisionKey, ""))
		}
	}
	commitAll(d.Deleted/batchKeysMax, deletesPerBatch, func(batch int) clientv3.Op {
		return clientv3.OpDelete(d.deletedPrefix(batch), clientv3.WithPrefix())
	})

	if d.Compacted {
		_, err := client.Compact(ctx, commit(put(oldRevisionKey, "")), clientv3.WithCompactPhysical())
		check(err)
	}
	commit(put(lastKey, ""))
	if d.Defragmented {
		_, err := client.Defragment(ctx, client.Endpoints()[0])
		check(err)
	}
	result.Figures = append(result.Figures, figure{"duration", "tail", 1000 * time.Since(started).Seconds(), ""})
}

func (d *dataSet) readRevisions(client *clientv3.Client) {
	for key, revision := range map[string]*int64{oldRevisionKey: &d.oldRevision, lastKey: &d.lastRevision} {
		response, err := client.Get(context.Background(), key)
		check(err)
		*revision = response.Kvs[0].ModRevision
	}
}
