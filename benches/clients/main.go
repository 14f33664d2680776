// The clients of `search`, on etcd's Go client. The program takes one step of a workload as a JSON argument, runs it,
// and prints its figures as one line of JSON. It does not know which server it talks to.
//
// ../src/bin/search/workload.rs draws the options, and describes each in words. The caller limits time and memory.
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// gracePeriod is how long open calls and undelivered events may take after the end of a step.
	gracePeriod = 6 * time.Second
	// slowGracePeriod replaces it on a slow link, where large calls would use it up with either server.
	slowGracePeriod = 2 * time.Second
)

// A step runs its groups at once. A step without groups loads the data set.
type step struct {
	Endpoints   []string // The leader is first.
	Certificate string   // The file with the members' certificate; empty without TLS.
	DurationMs  millis
	Data        dataSet
	Groups      []*group

	started, end time.Time
}

type millis int

func (m millis) duration() time.Duration { return time.Duration(m) * time.Millisecond }

// A report is the program's output.
type report struct {
	Figures        []figure `json:"figures"`
	Operations     int64    `json:"operations"` // Calls that were answered or cancelled, and delivered events.
	CallsPerSecond float64  `json:"calls_per_second"`
	BytesWritten   int64    `json:"bytes_written"`
}

// bytesWritten estimates by how much this step's puts have enlarged the store.
var bytesWritten atomic.Int64

func main() {
	log.SetFlags(log.Lshortfile)
	if len(os.Args) != 2 {
		log.Fatal("expected one argument, a step as JSON; run this program through `search`")
	}
	var s step
	decoder := json.NewDecoder(strings.NewReader(os.Args[1]))
	decoder.DisallowUnknownFields()
	check(decoder.Decode(&s))

	result := report{Figures: []figure{}}
	if len(s.Groups) == 0 {
		s.Data.load(s.connect(link{}, nil), &result)
	} else {
		s.run(&result)
	}
	result.BytesWritten += bytesWritten.Load()
	check(json.NewEncoder(os.Stdout).Encode(result))
}

func (s *step) run(result *report) {
	s.Data.readRevisions(s.connect(link{}, nil))
	hasBystanders := slices.ContainsFunc(s.Groups, (*group).isBystander)
	s.Groups = slices.DeleteFunc(s.Groups, func(g *group) bool { return g.isBystander() != isBystanderProcess })
	actors := make([]actor, len(s.Groups))
	parallel(len(actors), func(i int) { actors[i] = s.Groups[i].prepare(s) })
	if isBystanderProcess {
		signalReady()
	} else if hasBystanders {
		collect := startBystanders()
		defer collect(result)
	}

	s.started = time.Now()
	s.end = s.started.Add(s.DurationMs.duration())
	parallel(len(actors), func(i int) {
		grace := gracePeriod
		if s.Groups[i].BytesPerSecond > 0 {
			grace = slowGracePeriod
		}
		// A deadline would reach the server, whose response to it would count as an error.
		ctx, cancel := context.WithCancel(context.Background())
		time.AfterFunc(time.Until(s.end)+grace, cancel)
		actors[i](ctx)
	})

	for _, g := range s.Groups {
		g.addTo(result, g.Name)
	}
}

// parallel runs work(0) to work(count-1) at once, and waits for them.
func parallel(count int, work func(int)) {
	var all sync.WaitGroup
	for i := range count {
		all.Go(func() { work(i) })
	}
	all.Wait()
}

func sleep(ctx context.Context, duration time.Duration) {
	if duration > 0 {
		select {
		case <-ctx.Done():
		case <-time.After(duration):
		}
	}
}

// check ends the program if the preparation of a step has failed.
func check(err error) {
	if err != nil {
		_ = log.Output(2, "cannot run the step: "+err.Error())
		os.Exit(1)
	}
}
