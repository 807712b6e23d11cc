package raftcoord

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

const refusedOnce = "{\"error\": \"bad_request\", \"message\": \"unknown field `once`\", \"applied\": \"no\"}"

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
		"old gateway":   {"session/open", `{"error": "not_found", "applied": "no"}`, 404},
		"old cluster":   {"session/open", `{"error": "upgrade_needed", "applied": "no"}`, 409},
		"mixed release": {"variable/add", refusedOnce, 400},
		"proxy 403":     {"session/open", "Forbidden", 403},
		"proxy 404":     {"session/open", "<html>Not Found</html>", 404},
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

func TestWritesDoNotFallBackToKeysAfterARejectedTokenOrAnOutage(t *testing.T) {
	ctx, client := setup(t)
	for status, code := range map[int]Code{401: ErrUnauthenticated, 503: ErrUnavailable} {
		ctx, cancel := context.WithCancel(ctx)
		refused, _, keys := counting(client, func(string, *http.Request, sender) (*http.Response, error) {
			cancel()
			return respond(status, `{"error": "`+string(code)+`", "applied": "no"}`)
		})
		failsWith(t, errorOf(refused.Add(ctx, "n", 1)), code)
		equal(t, keys.Load() == 0 && refused.numbering.keysUntil.IsZero(), true)
	}
}

func TestAWriteThatMayHaveAppliedNeverMovesToAKey(t *testing.T) {
	ctx, client := setup(t)
	var attempts atomic.Int32
	mixed, _, keys := counting(client, func(_ string, _ *http.Request, send sender) (*http.Response, error) {
		switch attempts.Add(1) {
		case 2:
			return lose(send())
		case 3, 4:
			return respond(400, refusedOnce)
		}
		return send()
	})
	equal(t, must(mixed.Add(ctx, "n", 1)), 1)
	equal(t, keys.Load(), 0)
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

func TestALeaseEndsWhenItsTransactionIsRefused(t *testing.T) {
	ctx, client := setup(t)
	full := withFault(client, func(route string, _ *http.Request, send sender) (*http.Response, error) {
		if route == "transaction" {
			return respond(410, `{"error": "lease_lost", "message": "full", "applied": "no"}`)
		}
		return send()
	})
	lease := must(NewMutex(full, "m", longTTL).Lock(ctx))
	failsWith(t, errorOf(lease.Txn().Set("v", 1).Commit(ctx)), ErrLeaseLost)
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

func TestTheDefaultNameFitsOlderGateways(t *testing.T) {
	equal(t, defaultName("/bin/"+strings.Repeat("é", 60), 4194304), strings.Repeat("é", 24)+"-4194304")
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
