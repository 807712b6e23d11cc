package raftcoord

import (
	"strings"
	"time"
)

// defaultTTL equals the session TTL of the Python client.
const defaultTTL = 10 * time.Second

// An Option adds an optional field to a call. A call that does not support it fails with ErrBadRequest.
type Option func(object)

// WithTTL sets how long a lease outlives a crashed holder: 10 s by default, and at least 1 s. For Set,
// CompareAndSet and Add, it deletes the variable after this time.
func WithTTL(ttl time.Duration) Option { return func(o object) { o["ttl_ms"] = toMs(ttl) } }

// WithDelay delays the delivery of an item, in Put, Nack and TakeBack.
func WithDelay(delay time.Duration) Option { return func(o object) { o["delay_ms"] = toMs(delay) } }

// WithPriority lets Put deliver an item before items with a lower priority. The default is 0.
func WithPriority(priority int) Option { return func(o object) { o["priority"] = priority } }

// WithHeaders attaches metadata to an item, in Put.
func WithHeaders(headers map[string]string) Option {
	return func(o object) {
		if len(headers) > 0 {
			o["headers"] = headers
		}
	}
}

// WithDeduplication makes Put drop the item if an item with this key is waiting, or was acknowledged less
// than window ago.
func WithDeduplication(key string, window time.Duration) Option {
	return func(o object) { o["deduplication_key"], o["deduplication_window_ms"] = key, toMs(window) }
}

// WithGroup makes Put add the item to a group, such as an order or a tenant. A group's items are delivered one
// at a time and in order, unless SetGroupLimit allows more, and groups take turns. The name has 1 to 255
// characters. It needs cluster version 9. In Items, it lists only this group's items.
func WithGroup(group string) Option { return func(o object) { o["group"] = group } }

// WithReason records why a delivery failed, in Nack.
func WithReason(reason string) Option {
	const reasonMax = 1000 // characters; the cluster keeps only the start anyway
	if characters := []rune(reason); len(characters) > reasonMax {
		reason = string(characters[:reasonMax])
	}
	return func(o object) { o["reason"] = strings.ToValidUTF8(reason, "\ufffd") }
}

// WithRetention makes Publish set the topic's retention limits; an age of 0 keeps messages of any age.
// Without this option, Publish leaves the limits unchanged.
func WithRetention(count, bytes int, age time.Duration) Option {
	return func(o object) {
		o["retention_count"], o["retention_bytes"], o["retention_age_ms"] = count, bytes, toMs(age)
	}
}

func apply(body object, options []Option) object {
	for _, option := range options {
		option(body)
	}
	return body
}
