apiVersion: v1
kind: Config
current-context: test
contexts:
  - {name: test, context: {cluster: test, user: admin}}
clusters:
  - {name: test, cluster: {server: "https://@NODE_IP@", certificate-authority: certificates/apiserver.crt}}
users:
  - {name: admin, user: {token: "@TOKEN@"}}
