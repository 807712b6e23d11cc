// Command load repeats one operation from many goroutines, and prints the totals as JSON. The benchmark
// sections of the Go client run it.
package main

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
	"sync"
	"time"

	"raftcoord"
)

var (
	url     = flag.String("url", "", "a gateway, or an etcd member")
	callers = flag.Int("callers", 100, "the number of goroutines")
	seconds = flag.Float64("seconds", 5, "how long to run")
	count   = flag.Int("count", 0, "stop each goroutine after this many operations; 0 means no limit")

	value = strings.Repeat("x", 256)
	plain = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 256}}
)

type object = map[string]any

func post(path string, body object) error {
	data, _ := json.Marshal(body)
	response, err := plain.Post(*url+path, "application/json", strings.NewReader(string(data)))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if _, err = io.Copy(io.Discard, response.Body); err == nil && response.StatusCode != http.StatusOK {
		return fmt.Errorf("status %d", response.StatusCode)
	}
	return err
}

func operate(ctx context.Context, client *raftcoord.Client, operation, name string) error {
	switch operation {
	case "set":
		_, err := client.Set(ctx, name, value)
		return err
	case "plain":
		return post("/v1/variable/set", object{"name": name, "value": value})
	case "etcd":
		encode := base64.StdEncoding.EncodeToString
		return post("/v3/kv/put", object{"key": encode([]byte(name)), "value": encode([]byte(value))})
	case "lock":
		lease, err := raftcoord.NewMutex(client, name).Lock(ctx)
		if err != nil {
			return err
		}
		return lease.Release()
	case "work":
		if err := raftcoord.NewQueue(client, "jobs").Put(ctx, value); err != nil {
			return err
		}
		fallthrough
	case "claim":
		job, err := raftcoord.NewQueue(client, "jobs").Claim(ctx)
		if err != nil {
			return err
		}
		return job.Ack()
	}
	log.Fatalf("unknown operation %q", operation)
	return nil
}

func main() {
	flag.Parse()
	client, err := raftcoord.New(raftcoord.Config{URLs: []string{*url}})
	if err != nil {
		log.Fatal(err)
	}
	var mutex sync.Mutex
	var group sync.WaitGroup
	var operations, failures int
	var longest time.Duration
	startedAt := time.Now()
	for caller := 0; caller < *callers; caller++ {
		group.Add(1)
		go func(name string) {
			defer group.Done()
			for done := 0; time.Since(startedAt).Seconds() < *seconds && (*count == 0 || done < *count); done++ {
				sentAt := time.Now()
				err := operate(context.Background(), client, flag.Arg(0), name)
				took := time.Since(sentAt)
				mutex.Lock()
				if err == nil {
					operations++
				} else if failures++; failures == 1 {
					log.Print(err)
				}
				if took > longest {
					longest = took
				}
				mutex.Unlock()
			}
		}(fmt.Sprintf("caller/%d", caller))
	}
	group.Wait()
	json.NewEncoder(os.Stdout).Encode(object{
		"operations": operations,
		"errors":     failures,
		"seconds":    time.Since(startedAt).Seconds(),
		"longest_ms": longest.Milliseconds(),
	})
}
