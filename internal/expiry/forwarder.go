// Package expiry is a forwarder for package kube of release 0.5.
//
// Deprecated: Use internal/observe/certexpiry.
package expiry

import "github.com/metaetcd/metaetcd/internal/observe/certexpiry"

// Files is certexpiry.Files.
var Files = certexpiry.Files
