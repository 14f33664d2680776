// Collects the figures of a group. All methods may be called concurrently.

package main

import (
	"math"
	"sync"
	"sync/atomic"
	"time"
)

// A figure is one measured value. Its kind determines its unit: see ../src/bin/search/figures.rs.
type figure struct {
	Name  string  `json:"name"`
	Kind  string  `json:"kind"`
	Value float64 `json:"value"`
	Note  string  `json:"note"`
}

// bucketsPerDoubling makes a histogram's buckets 2 % wide.
const bucketsPerDoubling = 32

// A histogram counts durations, by the logarithm of their nanoseconds.
type histogram struct {
	buckets [64 * bucketsPerDoubling]atomic.Int64
	count   atomic.Int64
}

func (h *histogram) add(duration time.Duration) {
	h.buckets[int(math.Log2(float64(max(duration, 1)))*bucketsPerDoubling)].Add(1)
	h.count.Add(1)
}

func (h *histogram) quantileMs(quantile float64) float64 {
	bucket := -1
	for left := int64(math.Ceil(quantile * float64(h.count.Load()))); left > 0; left -= h.buckets[bucket].Load() {
		bucket++
	}
	return math.Exp2((float64(bucket)+0.5)/bucketsPerDoubling) / 1e6
}

type recorder struct {
	latency, eventDelay, progressDelay, expiryDelay histogram
	operations, errors, unanswered, reconnects      atomic.Int64

	mutex          sync.Mutex
	firstError     string
	callsPerSecond float64
	figures        []figure
}

func (r *recorder) fail(err error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if r.errors.Add(1) == 1 {
		r.firstError = err.Error()
	}
}

func (r *recorder) record(name, kind string, value float64) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.figures = append(r.figures, figure{name, kind, value, ""})
}

func (r *recorder) recordQuantiles(name string, h *histogram) {
	if h.count.Load() > 0 {
		r.record("median "+name, "median", h.quantileMs(0.5))
		r.record("p99 "+name, "tail", h.quantileMs(0.99))
	}
}

func (r *recorder) addTo(result *report, groupName string) {
	r.recordQuantiles("latency", &r.latency)
	r.recordQuantiles("delay of events", &r.eventDelay)
	r.recordQuantiles("delay of progress responses", &r.progressDelay)
	r.recordQuantiles("delay of expiry", &r.expiryDelay)
	r.record("calls without a response", "count", float64(r.unanswered.Load()))
	r.record("lost connections", "count", float64(r.reconnects.Load()))

	r.mutex.Lock()
	defer r.mutex.Unlock()
	for _, f := range append(r.figures, figure{"errors", "count", float64(r.errors.Load()), r.firstError}) {
		f.Name = groupName + ": " + f.Name
		result.Figures = append(result.Figures, f)
	}
	result.Operations += r.operations.Load() + r.eventDelay.count.Load()
	result.CallsPerSecond += r.callsPerSecond
}
