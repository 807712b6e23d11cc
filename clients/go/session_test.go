package raftcoord

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// counting returns a client, and its numbers of opened sessions and of requests with an idempotency key.
func counting(client *Client, f fault) (counted *Client, sessions, keys *atomic.Int32) {
	sessions, keys = new(atomic.Int32), new(atomic.Int32)
	return withFault(client, func(route string, r *http.Request, send sender) (*http.Response, error) {
		if route == "session/open" {
			sessions.Add(1)
		}
		if r.Header.Get("Idempotency-Key") != "" {
			keys.Add(1)
			return send()
		}
		return f(route, r, send)
	}), sessions, keys
}

func TestConcurrentWritesShareOneSessionAndApplyOnce(t *testing.T) {
	ctx, client := setup(t)
	var attempts atomic.Int32
	lossy, sessions, keys := counting(client, func(route string, _ *http.Request, send sender) (*http.Response, error) {
		if route == "variable/add" && attempts.Add(1)%3 == 0 {
			return lose(send())
		}
		return send()
	})
	var group sync.WaitGroup
	for i := 0; i < 50; i++ {
		group.Add(1)
		go func() {
			defer group.Done()
			must(lossy.Add(ctx, "n", 1))
		}()
	}
	group.Wait()
	equal(t, must(client.Get(ctx, "n")).Value.String(), "50")
	s := lossy.numbering.current
	equal(t, []int{int(sessions.Load()), int(keys.Load()), int(s.acked), len(s.finished)}, []int{1, 0, 50, 0})
}

func TestASessionIsReplacedWhenItIsIdleOrFillsUpOrIsLost(t *testing.T) {
	ctx, client := setup(t)
	var isLost atomic.Bool
	client, sessions, _ := counting(client, func(_ string, _ *http.Request, send sender) (*http.Response, error) {
		if isLost.Swap(false) {
			return respond(410, `{"error": "session_lost", "message": "ended", "applied": "unknown"}`)
		}
		return send()
	})
	must(client.Add(ctx, "n", 1))
	client.numbering.current.usedAt = time.Now().Add(-16 * time.Second)
	must(client.Add(ctx, "n", 1))
	client.numbering.current.last += unackedMax
	must(client.Add(ctx, "n", 1))
	isLost.Store(true)
	equal(t, errors.Is(errorOf(client.Add(ctx, "n", 1)), ErrOutcomeUnknown), true)
	equal(t, must(client.Add(ctx, "n", 1)), 4)
	equal(t, sessions.Load(), 4)
}

func TestWritesFallBackToKeysAndReturnToNumbers(t *testing.T) {
	ctx, client := setup(t)
	for name, refusal := range map[string]struct {
		route, body string
		status      int
	}{
		"not_found": {"session/open", `{"error": "not_found", "applied": "no"}`, 404},
		"proxy 403": {"session/open", "Forbidden", 403},
		"proxy 404": {"session/open", "<html>Not Found</html>", 404},
	} {
		isOld, refusal := true, refusal
		old, _, keys := counting(client, func(route string, _ *http.Request, send sender) (*http.Response, error) {
			if isOld && route == refusal.route {
				return respond(refusal.status, refusal.body)
			}
			return send()
		})
		must(old.Add(ctx, name, 1))
		must(old.Add(ctx, name, 1))
		isOld, old.numbering.keysUntil = false, time.Now()
		equal(t, must(old.Add(ctx, name, 1)), 3)
		equal(t, keys.Load(), 2)
	}
}

func TestWritesDoNotFallBackToKeysAfterARejectedTokenAnOldClusterOrAnOutage(t *testing.T) {
	ctx, client := setup(t)
	for status, code := range map[int]Code{401: ErrUnauthenticated, 409: ErrUpgradeNeeded, 503: ErrUnavailable} {
		ctx, cancel := context.WithCancel(ctx)
		refused, _, keys := counting(client, func(string, *http.Request, sender) (*http.Response, error) {
			cancel()
			return respond(status, `{"error": "`+string(code)+`", "applied": "no"}`)
		})
		failsWith(t, errorOf(refused.Add(ctx, "n", 1)), code)
		equal(t, keys.Load() == 0 && refused.numbering.keysUntil.IsZero(), true)
	}
}

// withHungGateway returns a client whose first gateway never responds.
func withHungGateway(client *Client) *Client {
	const hung = "127.0.0.1:1" // never dialled
	config := client.config
	config.URLs = []string{"http://" + hung, config.URLs[0]}
	return withFault(must(New(config)), func(_ string, r *http.Request, send sender) (*http.Response, error) {
		if r.URL.Host == hung {
			return hang(r)
		}
		return send()
	})
}

func TestCallsWithShortDeadlinesLeaveAHungGateway(t *testing.T) {
	ctx, client := setup(t)
	client = withHungGateway(client)
	brief, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	failsWith(t, errorOf(client.Add(brief, "n", 1)), context.DeadlineExceeded)
	equal(t, client.gateway.Load(), 1)
}

func TestALongPollLeavesAHungGatewayBeforeItsTimeout(t *testing.T) {
	ctx, client := setup(t)
	must(NewTopic(client, "t").Publish(ctx, 1))
	var page struct{ Messages []Value }
	body := object{"name": "t", "wait_ms": 50_000} // the attempt's own timeout would outlast the call
	succeeds(t, withHungGateway(client).read(ctx, "topic/read", body, &page))
	equal(t, len(page.Messages), 1)
}

func TestACallPastItsDeadlineWithdrawsInTheBackground(t *testing.T) {
	ctx, client := setup(t)
	for _, acquire := range []func(*Mutex, context.Context) (*Lease, error){(*Mutex).Lock, (*Mutex).TryLock} {
		name, returned := randomID(), make(chan struct{})
		slow := withFault(client, func(route string, r *http.Request, send sender) (*http.Response, error) {
			if route == "lock/acquire" {
				lose(send())
				return hang(r)
			}
			<-returned
			return send()
		})
		brief, cancel := context.WithTimeout(ctx, 500*time.Millisecond)
		_, err := acquire(NewMutex(slow, name, WithTTL(time.Hour)), brief)
		cancel()
		close(returned)
		equal(t, errors.Is(err, context.DeadlineExceeded) && errors.Is(err, ErrOutcomeUnknown), true)
		succeeds(t, must(NewMutex(client, name).Lock(ctx)).Release())
	}
}

// expiring returns a context whose deadline passes when the returned function is called.
func expiring(parent context.Context) (context.Context, func()) {
	ctx, cancel := context.WithCancel(parent)
	return expiringContext{ctx}, cancel
}

type expiringContext struct{ context.Context }

func (c expiringContext) Err() error {
	if c.Context.Err() != nil {
		return context.DeadlineExceeded
	}
	return nil
}

func TestACallPastItsDeadlineSaysWhetherItApplied(t *testing.T) {
	background, client := setup(t)
	for _, usesKeys := range []bool{false, true} {
		name := randomID()
		late := func(isSent bool) (context.Context, *Client) {
			ctx, expire := expiring(background)
			lossy := withFault(client, func(route string, r *http.Request, send sender) (*http.Response, error) {
				if route != "queue/put" && !strings.HasSuffix(route, "/acquire") {
					return send()
				}
				if isSent {
					lose(send())
				}
				expire()
				return hang(r)
			})
			if lossy.grace = time.Minute; usesKeys {
				lossy.numbering.keysUntil = time.Now().Add(time.Hour)
			}
			return ctx, lossy
		}
		for isSent, want := range map[bool]error{true: nil, false: context.DeadlineExceeded} {
			ctx, lossy := late(isSent)
			failsWith(t, NewQueue(lossy, name).Put(ctx, 1), want)
			ctx, lossy = late(isSent)
			failsWith(t, NewRateLimit(lossy, name, 2, time.Hour).TryAcquire(ctx, 1), want)
			ctx, lossy = late(isSent)
			failsWith(t, errorOf(NewSemaphore(lossy, name, 1, longTTL).TryAcquire(ctx)), context.DeadlineExceeded)
		}
		equal(t, must(NewQueue(client, name).Size(background)), 1)
		succeeds(t, NewRateLimit(client, name, 2, time.Hour).TryAcquire(background, 1))
		succeeds(t, must(NewSemaphore(client, name, 1).TryAcquire(background)).Release())
	}
}

func TestOnlyTheFirstCallInAnOutageWaitsForItsWithdrawal(t *testing.T) {
	background, client := setup(t)
	var isDown atomic.Bool
	client = withFault(client, func(_ string, r *http.Request, send sender) (*http.Response, error) {
		if isDown.Load() {
			return hang(r)
		}
		return send()
	})
	queue := NewQueue(client, "q")
	succeeds(t, queue.Put(background, 1))
	isDown.Store(true)
	for _, client.grace = range []time.Duration{time.Millisecond, time.Hour} {
		ctx, cancel := context.WithTimeout(background, 200*time.Millisecond)
		started, err := time.Now(), queue.Put(ctx, 2)
		cancel()
		equal(t, errors.Is(err, context.DeadlineExceeded) && errors.Is(err, ErrOutcomeUnknown), true)
		equal(t, time.Since(started) < cleanupTimeout, true)
	}
	isDown.Store(false)
	succeeds(t, queue.Put(background, 3))
	equal(t, client.isInOutage.Load(), false)
}

func TestALeaseEndsWhenItsTransactionIsRefused(t *testing.T) {
	ctx, client := setup(t)
	const message = "this lease has had its 100,000 transactions and claim renewals: end it, and get a new one"
	full := withFault(client, func(route string, _ *http.Request, send sender) (*http.Response, error) {
		if route == "transaction" {
			return respond(429, `{"error": "limit_reached", "message": "`+message+`", "applied": "no"}`)
		}
		return send()
	})
	lease := must(NewMutex(full, "m", longTTL).Lock(ctx))
	err := errorOf(lease.Txn().Set("v", 1).Commit(ctx))
	failsWith(t, err, Code("limit_reached"))
	failsWith(t, err, ErrLeaseLost)
	failsWith(t, lease.Err(), ErrLeaseLost)
	succeeds(t, lease.Release())
	succeeds(t, must(NewMutex(client, "m").TryLock(ctx)).Release())
}

func TestALeaseLimitsItsConcurrentWrites(t *testing.T) {
	ctx, client := setup(t)
	const limit = 16
	arrived, resume, results := make(chan struct{}, 3*limit), make(chan struct{}), make(chan error, 2*limit)
	stalled := withFault(client, func(route string, r *http.Request, send sender) (*http.Response, error) {
		if route == "transaction" {
			arrived <- struct{}{}
			select {
			case <-resume:
			case <-r.Context().Done():
				return hang(r)
			}
		}
		return send()
	})
	lease := must(NewMutex(stalled, "m", longTTL).Lock(ctx))
	for i := 0; i < 2*limit; i++ {
		go func() { results <- errorOf(lease.Txn().Add("n", 1).Commit(ctx)) }()
	}
	for i := 0; i < limit; i++ {
		<-arrived
	}
	brief, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	failsWith(t, errorOf(lease.Txn().Add("n", 1).Commit(brief)), context.DeadlineExceeded)
	equal(t, len(arrived), 0)
	succeeds(t, errorOf(lease.renew(ctx, time.Now().Add(time.Minute))))
	close(resume)
	for i := 0; i < 2*limit; i++ {
		succeeds(t, <-results)
	}
	equal(t, must(client.Get(ctx, "n")).Value.String(), "32")
	succeeds(t, lease.Release())
}

func TestTheDefaultNameIsTheProgramAndItsProcessID(t *testing.T) {
	config := Config{URLs: []string{"http://127.0.0.1:1"}} // never dialled
	// Programs rebuild the name, to compare it with Leader.
	equal(t, must(New(config)).config.Name, fmt.Sprintf("%s-%d", filepath.Base(os.Args[0]), os.Getpid()))
}

func TestTLSConfigTrustsAPrivateCAAndReusesConnections(t *testing.T) {
	ctx, _ := setup(t)
	var connections atomic.Int32
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Write([]byte(`{"value": 1, "revision": 1}`))
	}))
	server.Config.ConnState = func(_ net.Conn, state http.ConnState) {
		if state == http.StateNew {
			connections.Add(1)
		}
	}
	server.StartTLS()
	defer server.Close()
	config := Config{URLs: []string{server.URL}, TLSConfig: &tls.Config{RootCAs: x509.NewCertPool()}}
	config.TLSConfig.RootCAs.AddCert(server.Certificate())
	client := must(New(config))
	must(client.Get(ctx, "v"))
	must(client.Get(ctx, "v"))
	equal(t, connections.Load(), 1)
	config.HTTPClient = http.DefaultClient
	equal(t, errorOf(New(config)) != nil, true)
}

func TestASilentTLSHandshakeDoesNotLeakItsSocket(t *testing.T) {
	ctx, _ := setup(t)
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	brief, cancel := context.WithCancel(ctx)
	go must(New(Config{URLs: []string{"https://" + listener.Addr().String()}})).Get(brief, "v")
	connection := must(listener.Accept())
	defer connection.Close()
	cancel()
	connection.SetReadDeadline(time.Now().Add(time.Minute))
	var err error
	for err == nil {
		_, err = connection.Read(make([]byte, 4096))
	}
	equal(t, errors.Is(err, os.ErrDeadlineExceeded), false)
}
