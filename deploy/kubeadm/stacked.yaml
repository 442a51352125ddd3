# Configures kubeadm to run fated instead of etcd on each control plane node.
#
# kubeadm pulls an image named `etcd` from this repository:
#   docker tag fated registry.example.org/fated/etcd:0.1.1
# The tag must be a version number, which `kubeadm upgrade` compares with the next one.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
patches:
  # Directory with the files of deploy/kubeadm/patches. Joining nodes need them too: kubeadm join
  # --patches.
  directory: /etc/kubernetes/patches
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
etcd:
  local:
    imageRepository: registry.example.org/fated
    imageTag: 0.1.1
