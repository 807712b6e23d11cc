package raftcoord

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func TestNewRefusesInvalidURLs(t *testing.T) {
	for _, url := range []string{"", "localhost:7403", "127.0.0.1:7403", "ftp://localhost"} {
		if _, err := New(Config{URLs: []string{url}}); err == nil {
			t.Errorf("%q was accepted", url)
		}
	}
}

func TestVariables(t *testing.T) {
	ctx, client := setup(t)
	equal(t, must(client.Get(ctx, "v")), Variable{Value("null"), 0})
	revision := must(client.CompareAndSet(ctx, "v", 0, object{"a": 1}))
	failsWith(t, errorOf(client.CompareAndSet(ctx, "v", 0, 2)), ErrConflict)
	failsWith(t, errorOf(client.Add(ctx, "v", 1)), Code("wrong_type"))
	failsWith(t, errorOf(client.Set(ctx, "v", math.NaN())), ErrBadRequest)
	failsWith(t, errorOf(client.Set(ctx, "v", 1, WithPriority(1))), ErrBadRequest)
	equal(t, must(client.Get(ctx, "v")), Variable{Value(`{"a":1}`), revision})
	equal(t, must(client.Delete(ctx, "v")), true)
	equal(t, must(client.Delete(ctx, "v")), false)
	must(client.Set(ctx, "v", strings.Repeat("<", 1_000_000)))
}

func TestLargeIntegersAreNotRounded(t *testing.T) {
	ctx, client := setup(t)
	must(client.Set(ctx, "n", int64(math.MaxInt64-2)))
	equal(t, must(client.Add(ctx, "n", 1)), math.MaxInt64-1)
	must(client.Set(ctx, "copy", []Value{must(client.Get(ctx, "n")).Value}))
	var decoded any
	succeeds(t, must(client.Get(ctx, "copy")).Value.Decode(&decoded))
	equal[any](t, decoded, []any{json.Number("9223372036854775806")})
}

func TestATransactionAppliesEverythingOrNothing(t *testing.T) {
	ctx, client := setup(t)
	txn := client.Txn().If("a", 0).Set("a", 1).Add("n", 2).Delete("b").Put("q", 3).Publish("t", 4)
	result := must(txn.Commit(ctx))
	equal(t, result.Set[0].Revision, must(client.Get(ctx, "a")).Revision)
	equal(t, fmt.Sprint(result.Add[0].Value, result.Delete, result.Put), "2 [{false}] [{true}]")
	equal(t, must(NewTopic(client, "t").Publish(ctx, 5)), result.Publish[0].Offset+1)
	failsWith(t, errorOf(txn.Commit(ctx)), ErrConflict)
	equal(t, must(NewQueue(client, "q").Size(ctx)), 1)
}

func TestWatchReportsTheCurrentStateAndEachChange(t *testing.T) {
	ctx, client := setup(t)
	var seen []string
	err := client.Watch(ctx, "v", func(variable Variable) error {
		if seen = append(seen, variable.Value.String()); len(seen) == 3 {
			return errStop
		}
		if variable.Revision == 0 {
			return errorOf(client.Set(ctx, "v", 1))
		}
		return errorOf(client.Delete(ctx, "v"))
	})
	failsWith(t, err, errStop)
	equal(t, seen, []string{"null", "1", "null"})
}

func TestWatchPrefixSeesAChangeBetweenTwoPages(t *testing.T) {
	ctx, client := setup(t)
	const count = 17 * 64
	for first := 0; first < count; first += 64 {
		txn := client.Txn()
		for number := first; number < first+64; number++ {
			txn.Set(fmt.Sprintf("p/%04d", number), number)
		}
		must(txn.Commit(ctx))
	}
	var pages atomic.Int32
	watcher := withFault(client, func(route string, _ *http.Request, send sender) (*http.Response, error) {
		if route == "prefix/list" && pages.Add(1) == 2 {
			must(client.Delete(ctx, "p/0000"))
		}
		return send()
	})
	var kept []map[string]Variable
	failsWith(t, watcher.WatchPrefix(ctx, "p/", func(variables map[string]Variable) error {
		if kept = append(kept, variables); len(kept) == 2 {
			return errStop
		}
		return nil
	}), errStop)
	equal(t, []int{len(kept[0]), len(kept[1])}, []int{count, count - 1})
}

func TestSubscribeReportsOffsetsAndMissedMessages(t *testing.T) {
	ctx, client := setup(t)
	topic := NewTopic(client, "t")
	first := must(topic.Publish(ctx, 0, WithRetention(2, 1<<20, 0)))
	must(topic.Publish(ctx, 1))
	equal(t, must(topic.Publish(ctx, 2)), first+2)
	for offset, missed := range map[int64]int64{0: 1, Oldest: 0} {
		var seen []Message
		failsWith(t, topic.Subscribe(ctx, offset, func(message Message) error {
			if seen = append(seen, message); len(seen) == 2 {
				return errStop
			}
			return nil
		}), errStop)
		equal(t, seen, []Message{{first + 1, Value("1"), missed}, {first + 2, Value("2"), 0}})
	}
}

func TestLargeIntegersKeepTheirDigits(t *testing.T) {
	ctx, client := setup(t)
	must(client.Set(ctx, "v", object{"id": int64(1234567890123456789)}))
	var decoded any
	succeeds(t, must(client.Get(ctx, "v")).Value.Decode(&decoded))
	must(client.Set(ctx, "v", decoded))
	equal(t, must(client.Get(ctx, "v")).Value.String(), `{"id":1234567890123456789}`)
}

func TestRateLimit(t *testing.T) {
	ctx, client := setup(t)
	limit := NewRateLimit(client, "r", 2, 24*time.Hour)
	succeeds(t, limit.Acquire(ctx, 2))
	var refusal *Error
	equal(t, errors.As(limit.TryAcquire(ctx, 1), &refusal), true)
	equal(t, refusal.Code == ErrRateLimited && refusal.RetryAfter > 11*time.Hour, true)
	brief, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	failsWith(t, limit.Acquire(brief, 1), context.DeadlineExceeded)
}

func TestARefusalAfterALostResponseLeavesTheOutcomeUnknown(t *testing.T) {
	ctx, client := setup(t)
	var attempts atomic.Int32
	lossy := withFault(client, func(route string, _ *http.Request, send sender) (*http.Response, error) {
		if route == "session/open" {
			return send()
		}
		if attempts.Add(1) == 1 {
			return lose(send())
		}
		return respond(401, `{"error": "unauthenticated", "message": "revoked", "applied": "no"}`)
	})
	_, err := lossy.Add(ctx, "n", 1)
	equal(t, errors.Is(err, ErrUnauthenticated) && errors.Is(err, ErrOutcomeUnknown), true)
	failsWith(t, errorOf(lossy.Add(ctx, "n", 1)), ErrUnauthenticated)
	equal(t, must(client.Get(ctx, "n")).Value.String(), "1")
}

func TestACancelledWriteSaysWhetherItApplied(t *testing.T) {
	background, client := setup(t)
	// interrupted cancels the call once it has sent a request, or just before.
	interrupted := func(isSent bool) (context.Context, *Client) {
		ctx, cancel := context.WithCancel(background)
		return ctx, withFault(client, func(route string, r *http.Request, send sender) (*http.Response, error) {
			if route == "wait/cancel" || route == "session/open" {
				return send()
			}
			if isSent {
				lose(send())
			}
			cancel()
			return hang(r)
		})
	}
	ctx, lossy := interrupted(true)
	_, err := lossy.Set(ctx, "v", 1)
	equal(t, errors.Is(err, context.Canceled) && errors.Is(err, ErrOutcomeUnknown), true)
	failsWith(t, errorOf(lossy.Set(ctx, "v", 1)), context.Canceled)
	ctx, lossy = interrupted(true)
	failsWith(t, errorOf(lossy.Get(ctx, "v")), context.Canceled)
	ctx, lossy = interrupted(true)
	succeeds(t, NewQueue(lossy, "q").Put(ctx, 1))
	ctx, lossy = interrupted(false)
	failsWith(t, NewQueue(lossy, "q").Put(ctx, 2), context.Canceled)
	waitingPut := object{"name": "q", "value": 1, "wait_ms": pollMs}
	ctx, lossy = interrupted(true)
	succeeds(t, lossy.waitingWrite(ctx, "queue/put", waitingPut))
	ctx, lossy = interrupted(false)
	failsWith(t, lossy.waitingWrite(ctx, "queue/put", waitingPut), context.Canceled)
	equal(t, must(NewQueue(client, "q").Size(background)), 2)
}

// A loop that retries after ErrUnavailable must end with its context.
func TestACallWithAnEndedContextIsNotUnavailable(t *testing.T) {
	ctx, client := setup(t)
	ctx, cancel := context.WithCancel(ctx)
	cancel()
	for _, err := range []error{errorOf(client.Get(ctx, "v")), errorOf(client.Add(ctx, "v", 1))} {
		failsWith(t, err, context.Canceled)
		equal(t, errors.Is(err, ErrUnavailable), false)
	}
}

func TestCallsStayWithTheGatewayThatResponded(t *testing.T) {
	ctx, client := setup(t)
	const dead = "127.0.0.1:1" // never dialled
	client.config.URLs = []string{"http://" + dead, client.config.URLs[0]}
	var attempts atomic.Int32
	client = withFault(client, func(_ string, r *http.Request, send sender) (*http.Response, error) {
		if r.URL.Host == dead {
			attempts.Add(1)
			return respond(502, "Bad Gateway")
		}
		return send()
	})
	equal(t, []int64{must(client.Add(ctx, "n", 1)), must(client.Add(ctx, "n", 1))}, []int64{1, 2})
	equal(t, attempts.Load(), 1)
}

func TestAnUntrustedCertificateIsNotRetried(t *testing.T) {
	ctx, client := setup(t)
	server := httptest.NewUnstartedServer(http.NotFoundHandler())
	server.Config.ErrorLog = client.config.Logger
	server.StartTLS()
	defer server.Close()
	_, err := must(New(Config{URLs: []string{server.URL}})).Set(ctx, "v", 1)
	failsWith(t, err, ErrUnavailable)
	equal(t, isTemporary(err), false)
}

// Following a redirect would turn a write into a GET with the token, and any JSON page into its success.
func TestARedirectIsNotFollowed(t *testing.T) {
	ctx, client := setup(t)
	redirected := withFault(client, func(_ string, r *http.Request, send sender) (*http.Response, error) {
		if r.Method == http.MethodGet {
			return send()
		}
		response, err := respond(http.StatusFound, "")
		response.Header = http.Header{"Location": {"/openapi.json"}}
		return response, err
	})
	equal(t, errors.Is(NewQueue(redirected, "q").Put(ctx, 1), ErrUnavailable), true)
	equal(t, errors.Is(errorOf(redirected.Set(ctx, "v", 1)), ErrUnavailable), true)
}

func TestTheDefaultTransportDoesNotOfferHTTP2(t *testing.T) {
	if config := defaultHTTPClient.Transport.(*http.Transport).Clone().TLSClientConfig; config != nil {
		equal(t, config.NextProtos, nil)
	}
}
