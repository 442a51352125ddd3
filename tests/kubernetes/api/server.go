package main

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"

	"k8s.io/apiextensions-apiserver/pkg/client/clientset/clientset"
	servertesting "k8s.io/apiextensions-apiserver/pkg/cmd/server/testing"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/kubernetes/scheme"
	"k8s.io/client-go/rest"
)

// kubeconfig configures the connection to the main API server, which would provide services, tokens
// and webhooks.
const kubeconfig = `
apiVersion: v1
kind: Config
clusters: [{name: behind, cluster: {server: %q}}]
contexts: [{name: behind, context: {cluster: behind, user: none}}]
current-context: behind
users: [{name: none, user: {username: none, password: none}}]
`

// told writes the startup log of an API server to standard error, which the harness saves.
type told struct{}

func (told) Logf(format string, values ...any)   { fmt.Fprintf(os.Stderr, format+"\n", values...) }
func (told) Errorf(format string, values ...any) { told{}.Logf(format, values...) }
func (told) Fatalf(format string, values ...any) { panic(fmt.Sprintf(format, values...)) }

// start runs an API server that stores in the members that the harness names, with a client
// certificate. The returned function ends it.
func start() (*server, func()) {
	// There is no main API server: this one responds to all requests with 404.
	behind := httptest.NewServer(http.NotFoundHandler())
	directory := filepath.Dir(os.Getenv("SUITE_CA"))
	// The harness deletes this directory with all temporary files.
	must(os.Setenv("TMPDIR", directory))
	file := have(os.CreateTemp(directory, "kubeconfig"))
	have(fmt.Fprintf(file, kubeconfig, behind.URL))
	must(file.Close())
	running := have(servertesting.StartTestServer(told{}, nil, []string{
		"--etcd-servers=" + os.Getenv("SUITE_ENDPOINTS"),
		"--etcd-prefix=/registry",
		"--etcd-cafile=" + os.Getenv("SUITE_CA"),
		// The certificate that proxies use for members is also valid for clients.
		"--etcd-certfile=" + filepath.Join(directory, "proxy.crt"),
		"--etcd-keyfile=" + filepath.Join(directory, "proxy.key"),
		"--kubeconfig=" + file.Name(),
		"--authentication-kubeconfig=" + file.Name(),
		"--authentication-skip-lookup",
		"--authorization-kubeconfig=" + file.Name(),
		// These plugins would request namespaces, webhooks and limits from the main API server.
		"--disable-admission-plugins=NamespaceLifecycle,MutatingAdmissionWebhook," +
			"ValidatingAdmissionWebhook,ValidatingAdmissionPolicy,MutatingAdmissionPolicy",
		"--enable-priority-and-fairness=false",
	}, nil))
	config := rest.CopyConfig(running.ClientConfig)
	// No rate limit, because tests send more requests than controllers may.
	config.QPS = -1
	plain := rest.CopyConfig(config)
	plain.NegotiatedSerializer = serializer.WithoutConversionCodecFactory{CodecFactory: scheme.Codecs}
	return &server{
		definitions: have(clientset.NewForConfig(config)),
		dynamic:     have(dynamic.NewForConfig(config)),
		plain:       have(rest.UnversionedRESTClientFor(plain)),
	}, func() {
		running.TearDownFn()
		behind.Close()
	}
}
