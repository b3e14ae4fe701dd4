// Package expiry keeps an old import path working, so that release 0.5 of the module
// kube still compiles with this library.
//
// Deprecated: Use internal/observe/certexpiry.
package expiry

import "github.com/metaetcd/metaetcd/internal/observe/certexpiry"

// Files is certexpiry.Files.
var Files = certexpiry.Files
