// Package releases tests that today's code keeps the promises of the released
// commits: their exported API, their command line, their metrics and their data.
//
// Run it with `make test-releases`. It needs the git history.
package releases
