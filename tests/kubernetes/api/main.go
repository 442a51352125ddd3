// Runs two Kubernetes API servers that store in the same cluster, and uses custom resources as
// controllers and users do, while the store's leader is killed.
//
// ../kubernetes.py starts it. ../../clients/suites/suites.py describes the protocol between the
// two.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"os"
	"reflect"
	"strings"
	"time"

	"k8s.io/apiextensions-apiserver/pkg/client/clientset/clientset"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apiserver/pkg/features"
	utilfeature "k8s.io/apiserver/pkg/util/feature"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
)

// server contains the clients of one API server.
type server struct {
	definitions clientset.Interface
	dynamic     dynamic.Interface
	plain       *rest.RESTClient
}

// suite contains the state that all checks share.
type suite struct {
	one, other *server
	harness    *bufio.Reader
	// streams reports whether lists from the store may be streamed.
	streams bool
}

// check is the context of one check: its namespace and its deadline.
type check struct {
	*suite
	ctx       context.Context
	namespace string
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

func fail(format string, values ...any) {
	panic(found{fmt.Sprintf(format, values...)})
}

func equal(what string, got, want any) {
	if !reflect.DeepEqual(got, want) {
		fail("%s is %v and not %v", what, got, want)
	}
}

// refused checks that an error is of the kind that `is` detects, such as errors.IsConflict.
func refused(what string, err error, is func(error) bool) {
	if err == nil {
		fail("%s was not refused", what)
	}
	if !is(err) {
		fail("%s was refused with another reason: %v", what, err)
	}
}

func (s *suite) check(name string, do func(c check)) {
	ctx, cancel := context.WithTimeout(context.Background(), 90*time.Second)
	defer cancel()
	defer func(began time.Time) {
		told{}.Logf("%s took %.1f seconds", name, time.Since(began).Seconds())
		switch reason := recover().(type) {
		case nil:
			fmt.Println("ok", name)
		case found:
			fmt.Printf("FAIL %s: %s\n", name, strings.ReplaceAll(reason.reason, "\n", " "))
		default:
			panic(reason)
		}
	}(time.Now())
	do(check{s, ctx, strings.ReplaceAll(name, "/", "-")})
}

// tell prints a line for the harness and waits for its reply.
func (s *suite) tell(line, answer string) {
	fmt.Println(line)
	if got := have(s.harness.ReadString('\n')); strings.TrimSpace(got) != answer {
		panic(fmt.Sprintf("the harness answered %q and not %q", got, answer))
	}
}

// until repeats `is` until it returns true or the check times out.
func (c check) until(what string, is func() bool) {
	for !is() {
		select {
		case <-c.ctx.Done():
			fail("%s: not in time", what)
		case <-time.After(50 * time.Millisecond):
		}
	}
}

// widgets returns the client for the widgets in the check's namespace, at the given API server.
func (c check) widgets(at *server) dynamic.ResourceInterface {
	return at.dynamic.Resource(widgets).Namespace(c.namespace)
}

// create creates a widget at the first API server.
func (c check) create(name string, size int64) *unstructured.Unstructured {
	return have(c.widgets(c.one).Create(c.ctx, widget(name, size), metav1.CreateOptions{}))
}

func main() {
	streams := flag.Bool("streams", true, "read lists from the store as streams")
	flag.Parse()
	must(utilfeature.DefaultMutableFeatureGate.SetFromMap(map[string]bool{string(features.EtcdRangeStream): *streams}))
	one, endOne := start()
	other, endOther := start()
	s := &suite{one: one, other: other, harness: bufio.NewReader(os.Stdin), streams: *streams}
	s.define()
	s.objects()
	s.lists()
	s.watches()
	s.throughTheKill()
	s.undefine()
	endOther()
	endOne()
}
