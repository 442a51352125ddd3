// Replaces etcd's server module in the build of Kubernetes's tests; see embed/embed.go.
module go.etcd.io/etcd/server/v3

go 1.27.0

require (
	go.etcd.io/etcd/client/pkg/v3 v3.7.0
	go.uber.org/zap v1.27.1
)
