package keyspace

// APIServerCompactionKey is the key that kube-apiserver puts before each compaction, and
// creates before the first. It keeps one in each of its etcds.
const APIServerCompactionKey = "compact_rev_key"
