package floor

// miss is a figure that is known to miss its floor. The floor stays as its goal, and
// only a value beyond the ceiling fails a run.
type miss struct {
	ceiling float64
	cause   string
}

const manyServers = "twelve etcd servers share two cores, and take most of the CPU time"

// knownMisses has the misses by the names of their figures. A ceiling leaves about a
// quarter for noise.
var knownMisses = map[string]miss{
	"put, 192 writers, serve: CPU × etcd's": {5, manyServers},
}
