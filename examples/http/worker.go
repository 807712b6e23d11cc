// A queue worker that uses only Go's standard library. It takes texts from the queue "jobs", and puts
// them into the queue "results" in upper case.
//
//	GATEWAY_URL=http://127.0.0.1:7403 go run worker.go
package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
	"time"
)

const (
	ttl            = 10 * time.Second
	wait           = 5 * time.Second
	attemptTimeout = wait + 10*time.Second
	retryFor       = 40 * time.Second // the cluster remembers an idempotency key for 60 s
)

var jobTime = flag.Duration("job-time", 100*time.Millisecond, "how long each job takes")

type object = map[string]any

type claim struct {
	Lease   string `json:"lease"`
	ValidMs int64  `json:"valid_ms"`
	Value   any    `json:"value"`
}

type apiError struct {
	Status  int    `json:"-"`
	Code    string `json:"error"`
	Message string `json:"message"`
}

func (e *apiError) Error() string { return fmt.Sprintf("%d %s: %s", e.Status, e.Code, e.Message) }

func hasCode(err error, code string) bool {
	var refusal *apiError
	return errors.As(err, &refusal) && refusal.Code == code
}

func isTemporary(err error) bool {
	var refusal *apiError
	if !errors.As(err, &refusal) {
		return true // no response
	}
	status := refusal.Status
	return status == 408 || status >= 500 && status <= 504 || refusal.Code == "limit_reached"
}

func main() {
	flag.Parse()
	if os.Getenv("GATEWAY_URL") == "" {
		log.Fatal("set GATEWAY_URL, such as http://127.0.0.1:7403")
	}
	log.Fatal(work(context.Background()))
}

// work claims jobs until a call fails permanently.
func work(ctx context.Context) error {
	request := object{"name": "jobs", "ttl_ms": ttl.Milliseconds(), "wait_ms": wait.Milliseconds()}
	for {
		var job claim
		sentAt, err := call(ctx, "queue/claim", request, &job)
		if err == nil {
			held, stopRenewing := keepAlive(ctx, job, sentAt)
			result, failure := process(held, job.Value)
			stopRenewing()
			if failure != nil {
				log.Print("job failed: ", failure)
				_, err = call(ctx, "claim/nack", object{"lease": job.Lease, "delay_ms": 1000}, nil)
			} else { // store the result and acknowledge the job atomically
				put := []object{{"name": "results", "value": result}}
				_, err = call(ctx, "transaction", object{"lease": job.Lease, "ack": true, "put": put}, nil)
			}
		}
		// After lease_lost, the job is either finished or redelivered.
		if err != nil && !hasCode(err, "empty") && !hasCode(err, "lease_lost") && !isTemporary(err) {
			return err
		}
	}
}

// process stands for your own work. It stops when the claim may have expired.
func process(held context.Context, value any) (string, error) {
	select {
	case <-time.After(*jobTime):
		return strings.ToUpper(fmt.Sprint(value)), nil
	case <-held.Done():
		return "", errors.New("the claim was not renewed in time")
	}
}

// keepAlive renews a claim in the background. The context ends when the claim may have expired.
func keepAlive(ctx context.Context, job claim, sentAt time.Time) (context.Context, context.CancelFunc) {
	held, stop := context.WithCancel(ctx)
	go func() {
		defer stop()
		for err := error(nil); err == nil; {
			validUntil := sentAt.Add(time.Duration(job.ValidMs) * time.Millisecond)
			valid, cancel := context.WithDeadline(held, validUntil)
			sleep(valid, time.Until(validUntil)/3)
			sentAt, err = call(valid, "lease/renew", object{"lease": job.Lease}, &job) // updates ValidMs
			cancel()
		}
	}()
	return held, stop
}

// call retries a request with one idempotency key, so that it takes effect at most once. It returns when
// the last attempt was sent, which is where valid_ms starts.
func call(ctx context.Context, route string, request object, response any) (time.Time, error) {
	ctx, cancel := context.WithTimeout(ctx, retryFor)
	defer cancel()
	key := make([]byte, 16)
	if _, err := rand.Read(key); err != nil {
		panic(err)
	}
	for {
		sentAt := time.Now()
		err := post(ctx, route, hex.EncodeToString(key), request, response)
		if err == nil || !isTemporary(err) || ctx.Err() != nil {
			return sentAt, err
		}
		log.Printf("retrying %s: %v", route, err)
		sleep(ctx, 250*time.Millisecond)
	}
}

func post(ctx context.Context, route, key string, request object, response any) error {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	body, err := json.Marshal(request)
	if err != nil {
		panic(err)
	}
	url := os.Getenv("GATEWAY_URL") + "/v1/" + route
	message, err := http.NewRequestWithContext(ctx, "POST", url, bytes.NewReader(body))
	if err != nil {
		panic(err)
	}
	message.Header.Set("Authorization", "Bearer "+os.Getenv("RAFTCOORD_TOKEN"))
	message.Header.Set("Idempotency-Key", key)
	reply, err := http.DefaultClient.Do(message)
	if err != nil {
		return err
	}
	defer reply.Body.Close()
	if body, err = io.ReadAll(reply.Body); err != nil {
		return err
	}
	if reply.StatusCode != http.StatusOK {
		refusal := &apiError{Status: reply.StatusCode}
		_ = json.Unmarshal(body, refusal) // a load balancer's errors are not JSON
		return refusal
	}
	if response == nil {
		return nil
	}
	return json.Unmarshal(body, response)
}

func sleep(ctx context.Context, duration time.Duration) {
	select {
	case <-time.After(duration):
	case <-ctx.Done():
	}
}
