// Command corpus runs one small program with its test: `corpus CASE buggy|fixed`.
// Each client has all endpoints. The exit code is 1 if the test fails.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

var (
	ctx   = context.Background()
	fixed bool
	// Keys differ between runs, as in tests that share a server.
	root = fmt.Sprintf("test-%d/", time.Now().UnixNano())
)

var cases = map[string]func(){
	"mutex":           func() { lockedCounter(10, false) },
	"checked-mutex":   func() { lockedCounter(60, true) },
	"election":        election,
	"registration":    registration,
	"compare-swap":    compareSwap,
	"stm":             transfers,
	"enqueue":         enqueue,
	"skip-compaction": func() { mirror("skip") },
	"watch-ends":      func() { mirror("end") },
	"resume-early":    func() { mirror("early") },
	"list-then-watch": func() { mirror("late") },
}

func main() {
	if len(os.Args) != 3 || cases[os.Args[1]] == nil {
		log.Fatal("usage: corpus CASE buggy|fixed")
	}
	fixed = os.Args[2] == "fixed"
	cases[os.Args[1]]()
}

func connect() *clientv3.Client {
	endpoints := strings.Split(os.Getenv("ETCD_ENDPOINTS"), ",")
	return retry(func() (*clientv3.Client, error) {
		return clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: 5 * time.Second, Logger: zap.NewNop()})
	})
}

// retry repeats a call until it succeeds.
func retry[T any](call func() (T, error)) T {
	for {
		if result, err := call(); err == nil {
			return result
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func get(c *clientv3.Client, key string, options ...clientv3.OpOption) *clientv3.GetResponse {
	return retry(func() (*clientv3.GetResponse, error) { return c.Get(ctx, key, options...) })
}

func put(c *clientv3.Client, key, value string) {
	retry(func() (*clientv3.PutResponse, error) { return c.Put(ctx, key, value) })
}

// number returns the value of a key and its mod revision, or zeros.
func number(c *clientv3.Client, key string) (value int, revision int64) {
	for _, kv := range get(c, key).Kvs {
		_, _ = fmt.Sscan(string(kv.Value), &value)
		revision = kv.ModRevision
	}
	return value, revision
}

func absent(key string) clientv3.Cmp { return clientv3.Compare(clientv3.CreateRevision(key), "=", 0) }

// workers runs three clients, each with two jobs that have unique ids.
func workers(work func(c *clientv3.Client, job string)) (jobs int) {
	var group sync.WaitGroup
	for worker := range 3 {
		group.Go(func() {
			c := connect()
			for job := range 2 {
				work(c, fmt.Sprint(worker, "-", job))
			}
		})
	}
	group.Wait()
	return 6
}

// eventually waits until the check returns the expected text.
func eventually(expected string, check func() string) {
	for tries := 0; check() != expected; tries++ {
		if tries == 100 {
			expect(check(), expected)
		}
		time.Sleep(100 * time.Millisecond)
	}
}

func expect(found, expected any) {
	if found != expected {
		log.Fatalf("found %v, expected %v", found, expected)
	}
}
