package load

import (
	"net"
	"sync"
	"testing"
	"time"
)

// delayed returns the address of a TCP proxy to target that delays the data in each direction.
func delayed(t *testing.T, target string, delay time.Duration) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			go proxy(client.(*net.TCPConn), target, delay)
		}
	}()
	return listener.Addr().String()
}

func proxy(client *net.TCPConn, target string, delay time.Duration) {
	defer client.Close()
	server, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	defer server.Close()
	var directions sync.WaitGroup
	directions.Go(func() { forward(client, server.(*net.TCPConn), delay) })
	directions.Go(func() { forward(server.(*net.TCPConn), client, delay) })
	directions.Wait()
}

// forward copies one direction of a connection. The end of the data is delayed too.
func forward(from, to *net.TCPConn, delay time.Duration) {
	type chunk struct {
		due  time.Time
		data []byte
	}
	chunks := make(chan chunk, 1024)
	go func() {
		defer close(chunks)
		for buffer := make([]byte, 1<<16); ; {
			n, err := from.Read(buffer)
			chunks <- chunk{time.Now().Add(delay), append([]byte(nil), buffer[:n]...)}
			if err != nil {
				return
			}
		}
	}()
	for chunk := range chunks {
		time.Sleep(time.Until(chunk.due))
		_, _ = to.Write(chunk.data)
	}
	_ = to.CloseWrite()
}
