package raftcoord

import (
	"context"
	"errors"
	"time"
)

// RateLimit is a token bucket that all clients share.
type RateLimit struct {
	client *Client
	body   object
}

// NewRateLimit returns the rate limit with this name, which allows limit permits in each period.
func NewRateLimit(client *Client, name string, limit int, period time.Duration) *RateLimit {
	return &RateLimit{client, object{"name": name, "limit": limit, "per_ms": toMs(period)}}
}

// Acquire blocks until it has taken this many permits. If ctx ends first, it takes none, unless the error
// matches ErrOutcomeUnknown.
func (l *RateLimit) Acquire(ctx context.Context, permits int) error {
	// A waiting call needs a session of its own, so the first try does not wait.
	for waitMs := 0; ; waitMs = pollMs {
		err := l.take(ctx, permits, waitMs)
		var refusal *Error
		if !isAny(err, ErrRateLimited) || !errors.As(err, &refusal) {
			return err
		}
		sleep(ctx, refusal.RetryAfter-milliseconds(pollMs/2)) // until one request can wait for the rest
	}
}

// TryAcquire is like Acquire, but fails with ErrRateLimited instead of waiting.
func (l *RateLimit) TryAcquire(ctx context.Context, permits int) error {
	return l.take(ctx, permits, 0)
}

func (l *RateLimit) take(ctx context.Context, permits, waitMs int) error {
	body := clone(l.body)
	body["cost"], body["wait_ms"] = permits, waitMs
	return l.client.waitingWrite(ctx, "rate-limit/acquire", body)
}
