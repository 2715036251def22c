// From rate_limiter.py, with plain gRPC. The bug: the retry of an increment has no idempotency key.
package main

import (
	"context"
	"log"
	"os"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"fulcrum.example/fulcrum/fulcrumtest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

func main() {
	cluster, err := fulcrumtest.Start()
	if err != nil {
		log.Fatal(err)
	}
	defer cluster.Stop()
	conn, err := grpc.NewClient(cluster.Router, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	call := func(method string, request, response any) {
		for range 5 {
			if err = conn.Invoke(context.Background(), "/fulcrum.v1."+method, request, response); err == nil {
				return
			}
		}
		log.Fatal(err)
	}

	call("Admin/CreateKeyspace", &pb.CreateKeyspaceRequest{Name: "limits"}, &pb.Keyspace{})
	var session pb.OpenSessionResponse
	call("Kv/OpenSession", &pb.OpenSessionRequest{}, &session)
	for number := range uint64(3) {
		request := &pb.IncrementRequest{Keyspace: "limits", Key: []byte("alice"), By: 1}
		if os.Getenv("FIXED") != "" {
			request.Idempotency = &pb.IdempotencyKey{Client: session.Client, IssuedAtMs: session.IssuedAtMs, Sequence: number + 1}
		}
		var response pb.WriteResponse
		call("Kv/Increment", request, &response)
		if count := response.GetOutcome().GetIncremented().GetValue(); count != int64(number+1) {
			log.Fatalf("request %d counts as %d", number+1, count)
		}
	}
}
