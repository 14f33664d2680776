//go:build tools

// Keeps etcd's test suites in go.mod when `go mod tidy` runs. `suites` and tests/proxy/e2e.sh compile them.
package etcd37

import (
	_ "go.etcd.io/etcd/tests/v3/common"
	_ "go.etcd.io/etcd/tests/v3/e2e"
	_ "go.etcd.io/etcd/tests/v3/robustness"
)
