// Checks a run's operations.jsonl with Porcupine, and prints each history that is not linearizable.
//
// The models are independent of those in raftcoord/testing. They compare only numbers and booleans.
package main

import (
	"encoding/json"
	"fmt"
	"io"
	"math"
	"os"
	"sort"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

const patience = 60 * time.Second // timeout per history

// An operation. If its outcome is unknown (known: false), it took effect at any time after its call, or never.
type operation struct {
	History   string
	First     any
	Call      int64
	Return    *int64
	F         string
	Arguments []any
	Known     bool
	Answer    any
}

// The model state of any object. Each kind uses a subset of the fields. It must be comparable with ==.
type state struct {
	value any     // the value of a variable, latch or event
	owner any     // the lock's holder
	fence float64 // the last grant's fencing token if exact, else a lower bound
	exact bool
	items string // the queue's items, as a JSON list of item
	size  int    // how many times the queue's size was read
	taken int    // takes with an unknown outcome, each of which may have removed an item
	ended bool   // all operations with a known outcome are linearized
}

// A queue item. The order of two puts is left open until their items are taken, unless the queue's size was
// read between the puts.
type item struct {
	Size  int
	Value float64
}

type step func(now state, made operation) (bool, state)

var steps = map[string]step{
	"Set": func(now state, made operation) (bool, state) {
		now.value = made.Arguments[0]
		return true, now
	},
	"Get": func(now state, made operation) (bool, state) {
		return now.value != nil && now.value == made.Answer, now
	},
	"GetNow": func(now state, made operation) (bool, state) {
		return now.value == made.Answer, now
	},
	"CompareAndSet": func(now state, made operation) (bool, state) {
		holds := now.value == made.Arguments[0]
		if holds {
			now.value = made.Arguments[1]
		}
		return !made.Known || holds == made.Answer, now
	},
	"Add": func(now state, made operation) (bool, state) {
		before, _ := now.value.(float64) // an unset counter is 0
		now.value = before + made.Arguments[0].(float64)
		return !made.Known || now.value == made.Answer, now
	},
	"Acquire": acquire,
	"TryAcquire": func(now state, made operation) (bool, state) {
		if made.Known && made.Answer == nil {
			return now.owner != nil, now
		}
		return acquire(now, made)
	},
	"Release": func(now state, made operation) (bool, state) {
		fence := made.Arguments[0].(float64)
		if now.owner == nil || fence < now.fence || now.exact && fence != now.fence {
			return false, now
		}
		now.owner, now.fence, now.exact = nil, fence, true
		return true, now
	},
	"SessionEnd": func(now state, made operation) (bool, state) {
		if now.owner == made.Arguments[0] {
			now.owner = nil
		}
		return true, now
	},
	"CountDown": func(now state, made operation) (bool, state) {
		now.value = math.Max(0, now.value.(float64)-made.Arguments[0].(float64))
		return !made.Known || now.value == made.Answer, now
	},
	"Count":      func(now state, made operation) (bool, state) { return now.value == made.Answer, now },
	"SetEvent":   func(now state, made operation) (bool, state) { return turn(now, made, true) },
	"ClearEvent": func(now state, made operation) (bool, state) { return turn(now, made, false) },
	"IsSet":      func(now state, made operation) (bool, state) { return now.value == made.Answer, now },
}

func acquire(now state, made operation) (bool, state) {
	if now.owner != nil {
		return false, now
	}
	now.owner = made.Arguments[0]
	if made.Known {
		fence := made.Answer.(float64)
		now.fence, now.exact, made.Known = fence, true, fence > now.fence
		return made.Known, now
	}
	if now.exact {
		now.fence, now.exact = now.fence+1, false
	}
	return true, now
}

func turn(now state, made operation, becomes bool) (bool, state) {
	changes := now.value != becomes
	now.value = becomes
	return !made.Known || changes == made.Answer, now
}

// queue returns the step functions of a queue. They need its whole history: when each item was put, and which
// items were taken.
func queue(history []operation) map[string]step {
	called, returned, seen := map[float64]int64{}, map[float64]int64{}, map[float64]bool{}
	for _, made := range history {
		if made.F == "Put" {
			value := made.Arguments[0].(float64)
			called[value], returned[value] = made.Call, math.MaxInt64
			if made.Return != nil {
				returned[value] = *made.Return
			}
		} else if made.F == "Take" && made.Known {
			seen[made.Answer.(float64)] = true
		}
	}
	return map[string]step{
		"Put": func(now state, made operation) (bool, state) {
			items := append(read(now.items), item{now.size, made.Arguments[0].(float64)})
			sort.Slice(items, func(i, j int) bool {
				return items[i].Size < items[j].Size || items[i].Size == items[j].Size && items[i].Value < items[j].Value
			})
			now.items = write(items)
			return true, now
		},
		"Take": func(now state, made operation) (bool, state) {
			if !made.Known {
				now.taken++
				return true, now
			}
			var taken *item
			items := read(now.items)
			for place := range items {
				if items[place].Value == made.Answer {
					taken = &items[place]
				}
			}
			if taken == nil {
				return false, now
			}
			left := []item{}
			for _, other := range items {
				isBefore := other.Size < taken.Size || returned[other.Value] < called[taken.Value]
				if other == *taken {
					continue
				} else if !isBefore {
					left = append(left, other)
				} else if now.taken--; seen[other.Value] || now.taken < 0 {
					return false, now
				}
			}
			now.items = write(left)
			return true, now
		},
		"Size": func(now state, made operation) (bool, state) {
			if !made.Known {
				return true, now
			}
			missing := len(read(now.items)) - int(made.Answer.(float64))
			now.size++
			return 0 <= missing && missing <= now.taken, now
		},
	}
}

func read(text string) (items []item) {
	if text != "" {
		check(json.Unmarshal([]byte(text), &items))
	}
	return items
}

func write(items []item) string {
	text, err := json.Marshal(items)
	check(err)
	return string(text)
}

// model returns the model of one object. An operation with an unknown outcome that would change nothing is
// linearized after the end marker. Otherwise each such operation would double the search space.
func model(history []operation) porcupine.Model {
	ofQueue := queue(history)
	return porcupine.Model{
		Init: func() any { return state{value: history[0].First, exact: true} },
		Step: func(before, input, output any) (bool, any) {
			now, made := before.(state), input.(operation)
			if made.F == "end" {
				now.ended = true
			}
			if now.ended {
				return true, now
			}
			make := steps[made.F]
			if make == nil {
				make = ofQueue[made.F]
			}
			holds, after := make(now, made)
			return holds && (made.Known || after != now), after
		},
	}
}

func judge(history []operation) porcupine.CheckResult {
	var made []porcupine.Operation
	for _, one := range history {
		end := int64(math.MaxInt64)
		if one.Return != nil {
			end = *one.Return
		} else if one.Known {
			end -= 2
		}
		made = append(made, porcupine.Operation{Input: one, Call: one.Call, Return: end})
	}
	end := operation{F: "end", Known: true}
	made = append(made, porcupine.Operation{Input: end, Call: math.MaxInt64 - 1, Return: math.MaxInt64 - 1})
	return porcupine.CheckOperationsTimeout(model(history), made, patience)
}

func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
}

func main() {
	file, err := os.Open(os.Args[1])
	check(err)
	histories, names := map[string][]operation{}, []string{}
	for lines := json.NewDecoder(file); ; {
		var one operation
		if err := lines.Decode(&one); err == io.EOF {
			break
		} else {
			check(err)
		}
		if histories[one.History] == nil {
			names = append(names, one.History)
		}
		histories[one.History] = append(histories[one.History], one)
	}
	verdicts := map[porcupine.CheckResult]string{porcupine.Illegal: "false", porcupine.Unknown: "unknown"}
	wrong := []string{}
	for _, name := range names {
		if verdict := verdicts[judge(histories[name])]; verdict != "" {
			wrong = append(wrong, name+"\t"+verdict)
		}
	}
	if len(wrong) > 0 {
		fmt.Println(strings.Join(wrong, "\n"))
		os.Exit(1)
	}
	fmt.Printf("%d histories\ttrue\n", len(names))
}
