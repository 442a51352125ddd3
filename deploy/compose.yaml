# Starts three members with TLS: docker compose -f deploy/compose.yaml up
#
# The service `certificates` creates the certificates, and reissues them each time it runs. The
# members share its volume, which contains the private key of the CA. If a compromised member must not
# be able to issue certificates, give each member a directory without that key. FATED_IMAGE sets
# another image than the one built here. FATED_PORT sets the port of m1 on this machine, for example
# if another server uses 2379.
name: fated

x-member: &member
  image: &image ${FATED_IMAGE:-fated}
  depends_on:
    certificates:
      condition: service_completed_successfully
  restart: unless-stopped
  stop_grace_period: 30s
  healthcheck:
    test: [CMD, fatedctl, endpoint, health]
    interval: 5s
    timeout: 6s
    start_period: 60s

x-environment: &environment
  ETCD_DATA_DIR: /var/lib/etcd
  ETCD_LISTEN_CLIENT_URLS: https://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: https://0.0.0.0:2380
  ETCD_INITIAL_CLUSTER: m1=https://m1:2380,m2=https://m2:2380,m3=https://m3:2380
  ETCD_CLIENT_CERT_AUTH: "true"
  ETCD_TRUSTED_CA_FILE: /certificates/ca.crt
  ETCD_CERT_FILE: /certificates/server.crt
  ETCD_KEY_FILE: /certificates/server.key
  ETCD_PEER_CLIENT_CERT_AUTH: "true"
  ETCD_PEER_TRUSTED_CA_FILE: /certificates/ca.crt
  ETCD_PEER_CERT_FILE: /certificates/peer.crt
  ETCD_PEER_KEY_FILE: /certificates/peer.key
  # Only the certificates of members have this name. The same CA signs those of clients.
  ETCD_PEER_CERT_ALLOWED_HOSTNAME: localhost
  # For `docker compose exec m1 fatedctl`, and for the health check.
  ETCDCTL_ENDPOINTS: https://localhost:2379
  ETCDCTL_CACERT: /certificates/ca.crt
  ETCDCTL_CERT: /certificates/client.crt
  ETCDCTL_KEY: /certificates/client.key

services:
  certificates:
    image: *image
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    command: [fatedutl, certificates, --dir=/certificates, m1, m2, m3]
    healthcheck:
      disable: true
    volumes:
      - certificates:/certificates

  m1:
    <<: *member
    environment:
      <<: *environment
      ETCD_NAME: m1
      ETCD_ADVERTISE_CLIENT_URLS: https://m1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: https://m1:2380
    ports: ["127.0.0.1:${FATED_PORT:-2379}:2379"]
    volumes: [certificates:/certificates:ro, m1:/var/lib/etcd]

  m2:
    <<: *member
    environment:
      <<: *environment
      ETCD_NAME: m2
      ETCD_ADVERTISE_CLIENT_URLS: https://m2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: https://m2:2380
    ports: ["127.0.0.1:22379:2379"]
    volumes: [certificates:/certificates:ro, m2:/var/lib/etcd]

  m3:
    <<: *member
    environment:
      <<: *environment
      ETCD_NAME: m3
      ETCD_ADVERTISE_CLIENT_URLS: https://m3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: https://m3:2380
    ports: ["127.0.0.1:32379:2379"]
    volumes: [certificates:/certificates:ro, m3:/var/lib/etcd]

volumes:
  certificates:
  m1:
  m2:
  m3:
