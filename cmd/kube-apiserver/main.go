// Command kube-apiserver is Kubernetes' API server with one more flag,
// --metaetcd-config FILE, which stores all resources in a meta cluster. Build it
// with `make kube-apiserver`.
package main

import (
	"os"
	_ "time/tzdata" // CronJobs name time zones

	"k8s.io/component-base/cli"
	_ "k8s.io/component-base/logs/json/register"          // --logging-format=json
	_ "k8s.io/component-base/metrics/prometheus/clientgo" // metrics of the server's own clients
	_ "k8s.io/component-base/metrics/prometheus/version"  // kubernetes_build_info
)

func main() { os.Exit(cli.Run(newCommand())) }
