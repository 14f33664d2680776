//go:build tools

// Keeps etcd's end-to-end tests in go.mod when `go mod tidy` runs. tests/proxy/e2e.sh compiles them.
package etcd37

import _ "go.etcd.io/etcd/tests/v3/e2e"
