// Writes through the endpoints in its arguments for tests/clients/failover.py. It prints "ready"
// after the first write, stops after the end of its input, and prints its figures as JSON.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"os"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	pace = 10 * time.Millisecond
	// Exceeds the request timeout of the server, so that only the server fails a call.
	callTimeout = 10 * time.Second
)

// figures contains the results of all calls. Times are in seconds.
type figures struct {
	sync.Mutex
	Gap, Longest float64
	Acknowledged int
	Errors       []string
	keys         []string
	last         time.Time
}

// put writes a key once and returns true if the write was acknowledged.
func (f *figures) put(client *clientv3.Client, key string) bool {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	began := time.Now()
	_, err := client.Put(ctx, key, "1")
	f.Lock()
	defer f.Unlock()
	f.Longest = max(f.Longest, time.Since(began).Seconds())
	if err != nil {
		f.Errors = append(f.Errors, err.Error())
		return false
	}
	if !f.last.IsZero() {
		f.Gap = max(f.Gap, time.Since(f.last).Seconds())
	}
	f.last = time.Now()
	f.keys = append(f.keys, key)
	f.Acknowledged++
	return true
}

// verify exits if an acknowledged write is missing, or if any write took effect twice.
func (f *figures) verify(client *clientv3.Client, prefix string) {
	ctx, cancel := context.WithTimeout(context.Background(), 3*callTimeout)
	defer cancel()
	response, err := client.Get(ctx, prefix, clientv3.WithPrefix())
	must(err)
	stored := map[string]bool{}
	for _, kv := range response.Kvs {
		if kv.Version != 1 {
			log.Fatalf("%s was written %d times", kv.Key, kv.Version)
		}
		stored[string(kv.Key)] = true
	}
	for _, key := range f.keys {
		if !stored[key] {
			log.Fatalf("%s was acknowledged but is missing", key)
		}
	}
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	client, err := clientv3.New(clientv3.Config{Endpoints: os.Args[1:], Logger: zap.NewNop()})
	must(err)
	prefix := fmt.Sprintf("failover/%d/", time.Now().UnixNano())
	f := &figures{Errors: []string{}}
	var stopping, stopped atomic.Bool
	var ready sync.Once
	var calls sync.WaitGroup
	go func() {
		_, err := io.Copy(io.Discard, os.Stdin)
		must(err)
		stopping.Store(true)
	}()
	// Calls start at a fixed pace, so that a lost call does not extend the gap to its timeout.
	for number := 0; !stopped.Load(); number++ {
		last := stopping.Load()
		calls.Go(func() {
			if !f.put(client, fmt.Sprint(prefix, number)) {
				return
			}
			ready.Do(func() { fmt.Println("ready") })
			if last {
				stopped.Store(true)
			}
		})
		time.Sleep(pace)
	}
	calls.Wait()
	f.verify(client, prefix)
	must(json.NewEncoder(os.Stdout).Encode(f))
}
