# Member m@N@ of three members with TLS on one machine. `fatedutl certificates` creates the certificates.
# For three machines, pass their names to that command, put them in place of localhost, and listen on 0.0.0.0.
name: m@N@
data-dir: m@N@.fated
initial-cluster: m1=https://localhost:13381,m2=https://localhost:13382,m3=https://localhost:13383

listen-client-urls: https://localhost:1337@N@
advertise-client-urls: https://localhost:1337@N@
client-transport-security:
  client-cert-auth: true
  trusted-ca-file: certificates/ca.crt
  cert-file: certificates/server.crt
  key-file: certificates/server.key

listen-peer-urls: https://localhost:1338@N@
initial-advertise-peer-urls: https://localhost:1338@N@
peer-transport-security:
  client-cert-auth: true
  trusted-ca-file: certificates/ca.crt
  cert-file: certificates/peer.crt
  key-file: certificates/peer.key
