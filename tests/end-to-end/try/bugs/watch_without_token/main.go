// From config_cache.py, with a watch in plain gRPC. The bug: a broken watch starts again without its token.
package main

import (
	"context"
	"log"
	"os"
	"time"

	"fulcrum.example/fulcrum"
	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// follow reports "" whenever a stream has started, and each new value.
func follow(values chan<- string) {
	conn := must(grpc.NewClient(os.Getenv("FULCRUM_ROUTER"), grpc.WithTransportCredentials(insecure.NewCredentials())))
	var token *pb.WatchToken
	for {
		request := &pb.WatchRequest{Keyspace: "config"}
		if os.Getenv("FIXED") != "" {
			request.From = token
		}
		stream := must(conn.NewStream(context.Background(), &grpc.StreamDesc{ServerStreams: true}, "/fulcrum.v1.Kv/Watch"))
		must(0, stream.SendMsg(request))
		must(0, stream.CloseSend())
		for message := new(pb.WatchResponse); stream.RecvMsg(message) == nil; message = new(pb.WatchResponse) {
			if message.Start != nil {
				token = message.Start
				values <- ""
				continue
			}
			token.Groups[message.Group] = message.Position
			for _, change := range message.Changes {
				values <- string(change.GetPut().GetValue())
			}
		}
	}
}

func main() {
	ctx := context.Background()
	config := must(must(fulcrum.New(fulcrum.Config{})).EnsureKeyspace(ctx, "config", nil))
	values := make(chan string)
	go follow(values)
	<-values

	for _, colour := range []string{"green", "white"} {
		must(config.Put(ctx, "colour", []byte(colour)))
		for cached := ""; cached != colour; {
			select {
			case cached = <-values:
			case <-time.After(2 * time.Second):
				log.Fatalf("the cache has missed %s", colour)
			}
		}
	}
}
