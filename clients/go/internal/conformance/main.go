// Command conformance lets the conformance suite drive this client. tests/conformance/README.md has the
// protocol.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"math/big"
	"os"
	"sync"
	"time"

	"raftcoord"
)

type object = map[string]any

type command struct {
	ID, Target, Under      int
	Op, Kind, Name, Prefix string
	Group                  string
	Value                  raftcoord.Value
	Limit                  int
	MaxLeases              int           `json:"max_leases"`
	PerMs                  time.Duration `json:"per_ms"`
	TTLMs                  time.Duration `json:"ttl_ms"`
}

var (
	client *raftcoord.Client
	leases sync.Map // by command id
)

func main() {
	var err error
	if client, err = raftcoord.New(raftcoord.Config{TokenFile: os.Getenv("RAFTCOORD_TOKEN_FILE")}); err != nil {
		log.Fatal(err)
	}
	cancels := map[int]context.CancelFunc{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var c command
		if err := json.Unmarshal(lines.Bytes(), &c); err != nil {
			log.Fatal(err)
		}
		if c.Op != "cancel" {
			ctx, cancel := context.WithCancel(context.Background())
			cancels[c.ID] = cancel
			go func() { c.finish(c.run(ctx)) }()
		} else if cancel, ok := cancels[c.Target]; ok {
			cancel()
		}
	}
}

func (c command) emit(event string, fields object) error {
	fields["id"], fields["event"] = c.ID, event
	return json.NewEncoder(os.Stdout).Encode(fields) // one write
}

func (c command) finish(result any, err error) {
	if err == nil {
		c.emit("done", object{"result": result})
		return
	}
	fields := object{"code": "driver", "applied": "no", "message": err.Error()}
	var failure *raftcoord.Error
	if errors.Is(err, context.Canceled) {
		fields["code"] = "cancelled"
	} else if errors.As(err, &failure) {
		fields["code"] = failure.Code
	}
	if errors.Is(err, raftcoord.ErrOutcomeUnknown) {
		fields["applied"] = "unknown"
	}
	c.emit("failed", fields)
}

func (c command) run(ctx context.Context) (any, error) {
	ttl := raftcoord.WithTTL(c.TTLMs * time.Millisecond)
	switch c.Op {
	case "get":
		variable, err := client.Get(ctx, c.Name)
		return variable.Value, err
	case "set":
		if lease, ok := leases.Load(c.Under); ok {
			return lease.(*raftcoord.Lease).Txn().Set(c.Name, c.Value).Commit(ctx)
		}
		return client.Set(ctx, c.Name, c.Value)
	case "add":
		return client.Add(ctx, c.Name, 1)
	case "put":
		return nil, raftcoord.NewQueue(client, c.Name).Put(ctx, c.Value)
	case "put_grouped":
		return nil, raftcoord.NewQueue(client, c.Name).Put(ctx, c.Value, raftcoord.WithGroup(c.Group))
	case "put_order":
		return nil, raftcoord.NewQueue(client, c.Name).Put(ctx, object{
			"id":     "00000000-0000-0000-0000-000000000007",
			"at":     time.Date(2024, 5, 1, 13, 0, 0, 250_000_001, time.FixedZone("CET", 3600)),
			"total":  big.NewFloat(19.9),
			"counts": map[int]int{42: 2},
		})
	case "publish":
		return raftcoord.NewTopic(client, c.Name).Publish(ctx, c.Value)
	case "permit":
		return nil, raftcoord.NewRateLimit(client, c.Name, c.Limit, c.PerMs*time.Millisecond).Acquire(ctx, 1)
	case "leader":
		return raftcoord.NewElection(client, c.Name).Leader(ctx)
	case "instances":
		return raftcoord.NewService(client, c.Name).Addresses(ctx)
	case "hold":
		return nil, c.hold(ctx, ttl)
	case "work":
		return nil, raftcoord.NewQueue(client, c.Name, ttl).Work(ctx, c.handle)
	case "process":
		return nil, raftcoord.NewQueue(client, c.Name, ttl).Work(ctx, c.process)
	case "watch":
		return nil, client.WatchPrefix(ctx, c.Prefix, func(variables map[string]raftcoord.Variable) error {
			values := object{}
			for name, variable := range variables {
				values[name] = variable.Value
			}
			return c.emit("values", object{"values": values})
		})
	case "subscribe":
		return nil, raftcoord.NewTopic(client, c.Name).Subscribe(ctx, 0, func(message raftcoord.Message) error {
			return c.emit("message", object{"value": message.Value})
		})
	}
	return nil, fmt.Errorf("unknown op %q", c.Op)
}

func (c command) hold(ctx context.Context, ttl raftcoord.Option) error {
	if c.Kind == "service" {
		registration, err := raftcoord.NewService(client, c.Name).Register(ctx, c.Value, ttl)
		if err != nil {
			return err
		}
		c.emit("held", object{})
		<-ctx.Done()
		c.emit("ended", object{"lost": false})
		return registration.Leave()
	}
	lease, err := c.acquire(ctx, ttl)
	if err != nil {
		return err
	}
	leases.Store(c.ID, lease)
	c.emit("held", object{"fencing_token": lease.FencingToken})
	select {
	case <-ctx.Done():
	case <-lease.Done():
	}
	c.emit("ended", object{"lost": lease.Err() != nil})
	if err := lease.Release(); err != nil {
		log.Print(err)
	}
	return nil
}

func (c command) acquire(ctx context.Context, ttl raftcoord.Option) (*raftcoord.Lease, error) {
	switch c.Kind {
	case "lock":
		return raftcoord.NewMutex(client, c.Name, ttl).Lock(ctx)
	case "semaphore":
		return raftcoord.NewSemaphore(client, c.Name, c.MaxLeases, ttl).Acquire(ctx)
	}
	leadership, err := raftcoord.NewElection(client, c.Name, ttl).Campaign(ctx, c.Value)
	if err != nil {
		return nil, err
	}
	return leadership.Lease, nil
}

func (c command) process(_ context.Context, job *raftcoord.Job) error {
	var task struct {
		Fail       string
		DurationMs time.Duration `json:"duration_ms"`
	}
	if err := job.Value.Decode(&task); err != nil {
		return err
	}
	c.emit("started", object{"value": job.Value, "group": job.Group()})
	time.Sleep(task.DurationMs * time.Millisecond)
	if task.Fail != "" && job.Deliveries == 1 {
		return errors.New(task.Fail)
	}
	return c.emit("finished", object{"value": job.Value})
}

func (c command) handle(ctx context.Context, job *raftcoord.Job) error {
	var task struct {
		Fail, Counter string
		Block         bool
	}
	if err := job.Value.Decode(&task); err != nil {
		return err
	}
	c.emit("job", object{"value": job.Value, "deliveries": job.Deliveries})
	if task.Fail != "" && job.Deliveries == 1 {
		return errors.New(task.Fail)
	}
	if task.Block {
		<-ctx.Done()
		return ctx.Err()
	}
	_, err := job.Txn().Add(task.Counter, 1).Ack().Commit(ctx)
	return err
}
