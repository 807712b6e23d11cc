package raftcoord

import "context"

// Special offsets for Subscribe.
const (
	Oldest int64 = -2 // the oldest retained message
	Newest int64 = -1 // the next message that is published
)

// Topic is an ordered log of messages, which every subscriber receives: Python's Pub and Sub.
type Topic struct {
	client *Client
	name   string
}

// Message is a message of a topic.
type Message struct {
	Offset int64
	Value  Value
	// Missed counts the messages just before this one that the retention limits had already dropped.
	Missed int64
}

// NewTopic returns the topic with this name.
func NewTopic(client *Client, name string) *Topic { return &Topic{client, name} }

// Publish appends the JSON encoding of value, and returns its offset. It accepts WithRetention.
func (t *Topic) Publish(ctx context.Context, value any, options ...Option) (int64, error) {
	var result struct{ Offset int64 }
	body := apply(object{"name": t.name, "value": value}, options)
	err := t.client.write(ctx, "topic/publish", body, &result)
	return result.Offset, err
}

// Subscribe calls received with each message from offset on, in order. It returns only with an error: the
// context's, the callback's, or a permanent failure.
func (t *Topic) Subscribe(ctx context.Context, offset int64, received func(Message) error) error {
	if offset == Oldest || offset == Newest {
		var status struct {
			First int64 `json:"first_offset"`
			Next  int64 `json:"next_offset"`
		}
		if err := t.client.poll(ctx, "topic/status", object{"name": t.name}, &status); err != nil {
			return err
		}
		offset = map[int64]int64{Oldest: status.First, Newest: status.Next}[offset]
	}
	for missed := int64(0); ; {
		var page struct {
			Messages []Value
			Next     int64 `json:"next_offset"`
			Missed   int64
		}
		body := object{"name": t.name, "offset": offset, "wait_ms": pollMs}
		if err := t.client.poll(ctx, "topic/read", body, &page); err != nil {
			return err
		}
		offset, missed = page.Next, missed+page.Missed
		for index, value := range page.Messages {
			if err := received(Message{offset - int64(len(page.Messages)-index), value, missed}); err != nil {
				return err
			}
			missed = 0
		}
	}
}
