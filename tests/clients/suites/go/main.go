// Tests all functions of etcd's own Go client, while the leader is killed. ../suites.py starts it
// and describes the protocol between the two.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"reflect"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// suite has one client of the user app for the whole run, and one of root for administration.
type suite struct {
	client, root *clientv3.Client
	prefix       string
	harness      *bufio.Reader
	failed       int
}

// check is the context of one check: its key prefix and its deadline.
type check struct {
	*suite
	ctx context.Context
	dir string
}

// found is the panic value that ends a check with the reason for its failure.
type found struct{ reason string }

// have returns the response of a call that must succeed.
func have[T any](answer T, err error) T {
	must(err)
	return answer
}

func must(err error) {
	if err != nil {
		panic(found{err.Error()})
	}
}

func equal(what string, got, want any) {
	if !reflect.DeepEqual(got, want) {
		panic(found{fmt.Sprintf("%s is %v and not %v", what, got, want)})
	}
}

func refused(err, want error) {
	if !errors.Is(err, want) {
		panic(found{fmt.Sprintf("the error is %v and not %v", err, want)})
	}
}

func (s *suite) check(name string, do func(c check)) {
	ctx, cancel := context.WithTimeout(context.Background(), 60*time.Second)
	defer cancel()
	defer func() {
		switch reason := recover().(type) {
		case nil:
			fmt.Println("ok", name)
		case found:
			s.failed++
			fmt.Printf("FAIL %s: %s\n", name, strings.ReplaceAll(reason.reason, "\n", " "))
		default:
			panic(reason)
		}
	}()
	do(check{s, ctx, s.prefix + "go/" + name + "/"})
}

// tell prints a line for the harness and waits for its reply.
func (s *suite) tell(line, answer string) {
	fmt.Println(line)
	if got := have(s.harness.ReadString('\n')); strings.TrimSpace(got) != answer {
		panic(fmt.Sprintf("the harness answered %q and not %q", got, answer))
	}
}

func config(user, password string) clientv3.Config {
	pem := have(os.ReadFile(os.Getenv("SUITE_CA")))
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(pem)
	return clientv3.Config{
		Endpoints: strings.Split(os.Getenv("SUITE_ENDPOINTS"), ","),
		TLS:       &tls.Config{RootCAs: pool}, Username: os.Getenv(user), Password: os.Getenv(password),
		DialTimeout: 10 * time.Second, Logger: logger(),
		DialKeepAliveTime: 10 * time.Second, DialKeepAliveTimeout: 5 * time.Second,
	}
}

func asRoot() clientv3.Config {
	os.Setenv("SUITE_ROOT", "root")
	return config("SUITE_ROOT", "SUITE_ROOT_PASSWORD")
}

func main() {
	s := &suite{
		client: have(clientv3.New(config("SUITE_USER", "SUITE_PASSWORD"))),
		root:   have(clientv3.New(asRoot())), prefix: os.Getenv("SUITE_PREFIX"),
		harness: bufio.NewReader(os.Stdin),
	}
	s.keys()
	s.transactions()
	s.watches()
	s.leases()
	s.recipes()
	s.layers()
	s.users()
	s.throughTheKill()
	s.maintenance()
	if os.Getenv("SUITE_THROUGH") == "none" {
		s.check("switch/silent", leaveSilentMember)
	}
	s.check("close", func(c check) {
		must(s.client.Close())
		_, err := s.client.Get(c.ctx, c.dir)
		equal("a call after the end fails", err != nil, true)
		must(s.root.Close())
	})
	if s.failed > 0 {
		fmt.Fprintln(os.Stderr, s.failed, "checks failed")
	}
}

// logger prints the client's log only on request, because many of its messages are harmless.
func logger() *zap.Logger {
	if os.Getenv("SUITE_DEBUG") == "" {
		return zap.NewNop()
	}
	return have(zap.NewDevelopment())
}
