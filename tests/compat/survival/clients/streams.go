// Reads watch, keep-alive and election streams without a client library, which would hide some of
// their responses. ../streams.py describes the output.
package main

import (
	"context"
	"fmt"
	"log"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// A reader opens a stream, and reports the kind of each response until the stream fails.
type reader func(ctx context.Context, conn *grpc.ClientConn, report func(kind string)) error

// fields lists the fields that are set in a response.
func fields(response proto.Message) string {
	var names []string
	response.ProtoReflect().Range(func(field protoreflect.FieldDescriptor, _ protoreflect.Value) bool {
		names = append(names, string(field.Name()))
		return true
	})
	slices.Sort(names)
	return "{" + strings.Join(names, ",") + "}"
}

func watch(options *pb.WatchCreateRequest) reader {
	return func(ctx context.Context, conn *grpc.ClientConn, report func(string)) error {
		stream, err := pb.NewWatchClient(conn).Watch(ctx)
		if err != nil {
			return err
		}
		create := &pb.WatchRequest_CreateRequest{CreateRequest: options}
		if err := stream.Send(&pb.WatchRequest{RequestUnion: create}); err != nil {
			return err
		}
		for {
			response, err := stream.Recv()
			if err != nil {
				return err
			}
			report(fields(response))
			if response.Canceled {
				return fmt.Errorf("canceled: %s", response.CancelReason)
			}
		}
	}
}

func keepAlive(ctx context.Context, conn *grpc.ClientConn, report func(string)) error {
	client := pb.NewLeaseClient(conn)
	lease, err := client.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 3600})
	if err != nil {
		return err
	}
	stream, err := client.LeaseKeepAlive(ctx)
	if err != nil {
		return err
	}
	var pending atomic.Int64
	go func() {
		for range time.Tick(time.Second) {
			pending.Add(1)
			if stream.Send(&pb.LeaseKeepAliveRequest{ID: lease.ID}) != nil {
				return
			}
		}
	}()
	for {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		if pending.Add(-1) < 0 {
			report("unrequested")
		}
		report(fields(response))
	}
}

func observe(ctx context.Context, conn *grpc.ClientConn, report func(string)) error {
	request := &v3electionpb.LeaderRequest{Name: []byte("election")}
	stream, err := v3electionpb.NewElectionClient(conn).Observe(ctx, request)
	if err != nil {
		return err
	}
	var revision int64
	for {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		if response.Kv.GetModRevision() <= revision {
			report("repeated")
		}
		revision = response.Kv.GetModRevision()
		report(fields(response) + fields(response.Kv))
	}
}

func logInAndRead(name string, read reader) error {
	conn, err := grpc.NewClient("127.0.0.1:2379", grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx := context.Background()
	login, err := pb.NewAuthClient(conn).Authenticate(ctx, &pb.AuthenticateRequest{Name: "streams", Password: "secret"})
	if err != nil {
		return err
	}
	ctx = metadata.AppendToOutgoingContext(ctx, "token", login.Token)
	return read(ctx, conn, func(kind string) { fmt.Println(name, kind) })
}

func main() {
	quiet, busy := []byte("quiet"), []byte("busy")
	noPuts := []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT}
	for name, read := range map[string]reader{
		"quiet-watch":      watch(&pb.WatchCreateRequest{Key: quiet}),
		"busy-watch":       watch(&pb.WatchCreateRequest{Key: busy}),
		"filtered-watch":   watch(&pb.WatchCreateRequest{Key: busy, Filters: noPuts}),
		"fragmented-watch": watch(&pb.WatchCreateRequest{Key: []byte("bulk/0"), Fragment: true}),
		"progress-watch":   watch(&pb.WatchCreateRequest{Key: quiet, ProgressNotify: true}),
		"keep-alive":       keepAlive,
		"election":         observe,
	} {
		go func() {
			for {
				log.Println(name, logInAndRead(name, read))
				fmt.Println(name, "closed")
				time.Sleep(time.Second)
			}
		}()
	}
	select {}
}
