// A queue worker. It takes texts from the queue "jobs", and puts them into the queue "results" in upper
// case. Ctrl-C stops it cleanly.
//
//	cd examples/http/go && go run ./worker
package main

import (
	"context"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"raftcoord"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	client, err := raftcoord.New(raftcoord.Config{TokenFile: os.Getenv("RAFTCOORD_TOKEN_FILE")})
	if err == nil {
		err = work(ctx, client)
	}
	if err != nil {
		log.Fatal(err)
	}
}

// work handles jobs until ctx ends. Each result is stored together with its job's acknowledgment.
func work(ctx context.Context, client *raftcoord.Client) error {
	return raftcoord.NewQueue(client, "jobs").Work(ctx, func(ctx context.Context, job *raftcoord.Job) error {
		var text string
		if err := job.Value.Decode(&text); err != nil {
			return err // the job is retried
		}
		_, err := job.Txn().Put("results", strings.ToUpper(text)).Ack().Commit(ctx)
		return err
	})
}
