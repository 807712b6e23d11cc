package raftcoord

import "context"

// Mutex is a distributed lock: Python's Lock or RWLock of the same name. It is fair and not reentrant.
//
// The context of Lock limits only the wait. The lock is held until its Lease is released or lost.
type Mutex struct {
	client *Client
	call   grantCall
}

// NewMutex returns the lock with this name. It accepts WithTTL.
func NewMutex(client *Client, name string, options ...Option) *Mutex {
	return &Mutex{client, client.newGrantCall("lock/acquire", object{"name": name}, options)}
}

// Lock blocks until it holds the lock. If ctx ends first, it leaves the wait queue.
func (m *Mutex) Lock(ctx context.Context) (*Lease, error) { return m.client.waitInOrder(ctx, m.call) }

// RLock is like Lock, but shares the lock with other readers.
func (m *Mutex) RLock(ctx context.Context) (*Lease, error) {
	return m.client.waitInOrder(ctx, m.call.with("shared", true))
}

// TryLock is like Lock, but fails with ErrHeld instead of waiting.
func (m *Mutex) TryLock(ctx context.Context) (*Lease, error) {
	lease, _, err := m.client.acquire(ctx, m.call)
	return lease, err
}

// Semaphore limits how many holders there are at a time, across all clients.
type Semaphore struct {
	client *Client
	call   grantCall
}

// NewSemaphore returns the semaphore with this name. All clients must pass the same maxLeases, until
// `raftcoord semaphore configure` overrides it. It accepts WithTTL.
func NewSemaphore(client *Client, name string, maxLeases int, options ...Option) *Semaphore {
	body := object{"name": name, "max_leases": maxLeases}
	return &Semaphore{client, client.newGrantCall("semaphore/acquire", body, options)}
}

// Acquire blocks until it holds one of the leases. If ctx ends first, it leaves the wait queue.
func (s *Semaphore) Acquire(ctx context.Context) (*Lease, error) {
	return s.client.waitInOrder(ctx, s.call)
}

// TryAcquire is like Acquire, but fails with ErrHeld instead of waiting.
func (s *Semaphore) TryAcquire(ctx context.Context) (*Lease, error) {
	lease, _, err := s.client.acquire(ctx, s.call)
	return lease, err
}

// waitInOrder keeps its position in the wait queue from one request to the next.
func (c *Client) waitInOrder(ctx context.Context, call grantCall) (*Lease, error) {
	lease, _, err := c.acquire(ctx, call.with("wait_ms", pollMs).with("keep_position", true))
	return lease, err
}
