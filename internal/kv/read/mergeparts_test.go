package read

import pb "go.etcd.io/etcd/api/v3/etcdserverpb"

// mergeParts is selectPairs for complete bases. It also applies KeysOnly.
func mergeParts(req *pb.RangeRequest, parts []snapshotPart) (*pb.RangeResponse, error) {
	resp, err := selectPairs(req, parts)
	if err == nil && req.KeysOnly {
		stripPairs(resp.Kvs)
	}
	return resp, err
}
