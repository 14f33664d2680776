// Connections to the members, over links that may be slow or long.

package main

import (
	"bytes"
	"context"
	"math"
	"net"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

// A link is the path of one connection. The zero value leads directly to the leader.
type link struct {
	Follower       bool
	RoundTripMs    millis
	BytesPerSecond int
}

// connect opens a connection and waits until it works. The Go client hides a lost connection from its caller, so
// every further dial is counted in reconnects, unless that is nil.
func (s *step) connect(l link, reconnects *atomic.Int64) *clientv3.Client {
	var connected atomic.Bool
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		if connected.Load() && reconnects != nil {
			reconnects.Add(1)
		}
		socket, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err != nil || l.RoundTripMs == 0 && l.BytesPerSecond == 0 {
			return socket, err
		}
		near, far := net.Pipe()
		go l.forward(far, socket)
		go l.forward(socket, far)
		return near, nil
	}
	config := clientv3.Config{
		Endpoints:          s.Endpoints[:1],
		MaxCallSendMsgSize: math.MaxInt32,
		DialOptions:        []grpc.DialOption{grpc.WithContextDialer(dial)},
		Logger:             zap.NewNop(),
	}
	if l.Follower {
		config.Endpoints = s.Endpoints[1:2]
	}
	if s.Certificate != "" {
		var err error
		config.TLS, err = transport.TLSInfo{TrustedCAFile: s.Certificate}.ClientConfig()
		check(err)
	}

	client, err := clientv3.New(config)
	check(err)
	_, err = client.Get(context.Background(), oldRevisionKey, clientv3.WithSerializable())
	check(err)
	connected.Store(true)
	return client
}

// forward carries one direction of a connection. Many packets travel at once, so distance does not limit bandwidth.
func (l link) forward(from, to net.Conn) {
	type packet struct {
		data    []byte
		arrival time.Time
	}
	inFlight := make(chan packet, 1024)
	defer close(inFlight)
	go func() {
		defer to.Close()
		for p := range inFlight {
			time.Sleep(time.Until(p.arrival))
			// The other direction notices a closed connection.
			_, _ = to.Write(p.data)
		}
	}()

	buffer := make([]byte, 32<<10)
	if l.BytesPerSecond > 0 {
		buffer = make([]byte, l.BytesPerSecond/50)
	}
	for {
		n, err := from.Read(buffer)
		if err != nil {
			return
		}
		if l.BytesPerSecond > 0 {
			time.Sleep(time.Duration(n) * time.Second / time.Duration(l.BytesPerSecond))
		}
		inFlight <- packet{bytes.Clone(buffer[:n]), time.Now().Add(l.RoundTripMs.duration() / 2)}
	}
}
