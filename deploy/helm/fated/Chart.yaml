apiVersion: v2
name: fated
description: A strongly consistent key-value store with etcd's v3 API
type: application
version: 0.2.0
appVersion: "0.1.1"
kubeVersion: ">=1.28.0-0"
