// Writes a report under the lock that Python knows as Lock("report").
//
//	cd examples/http/go && go run ./lock
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"raftcoord"
)

func main() {
	client, err := raftcoord.New(raftcoord.Config{TokenFile: os.Getenv("RAFTCOORD_TOKEN_FILE")})
	if err == nil {
		err = report(context.Background(), client)
	}
	if err != nil {
		log.Fatal(err)
	}
}

// report works under a lock. The transaction applies only if the lock is still held.
func report(ctx context.Context, client *raftcoord.Client) error {
	lease, err := raftcoord.NewMutex(client, "report").Lock(ctx)
	if err != nil {
		return err
	}
	defer lease.Release()
	fmt.Println("writing a report with fencing token", lease.FencingToken) // stop when lease.Context() ends
	_, err = lease.Txn().Add("reports", 1).Commit(lease.Context())
	return err
}
