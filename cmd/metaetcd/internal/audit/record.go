package audit

import (
	"fmt"
	"slices"
	"unicode/utf8"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

const (
	// maxText limits each key and name in a line.
	maxText = 4 << 10
	// maxAttempted limits the changes of a request that has failed, which anyone
	// can send.
	maxAttempted = 256
	// textOverhead is about what a record takes for each key or name, besides its bytes.
	textOverhead = 64
)

// record is one line.
type record struct {
	Time string `json:"time"`
	User string `json:"user,omitempty"`
	Origin
	Method   string   `json:"method"`
	Revision int64    `json:"revision,omitempty"`
	Outcome  string   `json:"outcome"`
	Error    string   `json:"error,omitempty"`
	Changes  []change `json:"changes,omitempty"`
	Target   target   `json:"target,omitzero"`
	// Truncated is set if a key, a name or the list of changes is cut off.
	Truncated bool `json:"truncated,omitempty"`

	size int64 // the memory of its keys and names
}

// keys is a key or a range. JSON has no strings that are not UTF-8, so those have
// fields of their own.
type keys struct {
	Key       string `json:"key,omitempty"`
	KeyBase64 []byte `json:"key_base64,omitempty"`
	End       string `json:"end,omitempty"`
	EndBase64 []byte `json:"end_base64,omitempty"`
}

// change is a put or a delete.
type change struct {
	Op string `json:"op"`
	keys
	Lease   string `json:"lease,omitempty"`
	Deleted int64  `json:"deleted,omitempty"`
}

// target is what any other request is about.
type target struct {
	keys
	Lease      string `json:"lease,omitempty"`
	Revision   int64  `json:"revision,omitempty"`
	User       string `json:"user,omitempty"`
	Role       string `json:"role,omitempty"`
	Permission string `json:"permission,omitempty"`
	Alarm      string `json:"alarm,omitempty"`
}

// describe fills in what a request has done or, without a response, what it tried.
// It reports whether that belongs in the log even if it was permitted.
func (r *record) describe(req, resp any) bool {
	switch req := req.(type) {
	case *pb.PutRequest:
		r.put(req.Key, req.Lease)
	case *pb.DeleteRangeRequest:
		deleted, _ := resp.(*pb.DeleteRangeResponse)
		r.delete(req.Key, req.RangeEnd, deleted.GetDeleted())
	case *pb.TxnRequest:
		ran, _ := resp.(*pb.TxnResponse)
		r.txn(req, ran)
		if len(r.Changes) == 0 {
			r.Target.keys = r.firstRead(req)
		}
		return len(r.Changes) > 0
	case *pb.RangeRequest:
		r.Target.keys = r.keys(req.Key, req.RangeEnd)
		return false
	case *pb.LeaseRevokeRequest:
		r.Target.Lease = leaseName(req.ID)
	case *pb.CompactionRequest:
		r.Target.Revision = req.Revision
	case *pb.AlarmRequest:
		r.Target.Alarm = fmt.Sprint(req.Action, " ", req.Alarm)
		return req.Action != pb.AlarmRequest_GET
	case *pb.SnapshotRequest, *pb.DefragmentRequest:
	default:
		return r.describeRecipe(req, resp) || r.describeAuth(req)
	}
	return true
}

// describeRecipe is describe for the lock and election services.
func (r *record) describeRecipe(req, resp any) bool {
	switch req := req.(type) {
	case *v3lockpb.LockRequest:
		r.Target = target{keys: r.keys(req.Name, nil), Lease: leaseName(req.Lease)}
		if locked, ok := resp.(*v3lockpb.LockResponse); ok {
			r.put(locked.Key, req.Lease)
		}
	case *v3electionpb.CampaignRequest:
		r.Target = target{keys: r.keys(req.Name, nil), Lease: leaseName(req.Lease)}
		if won, ok := resp.(*v3electionpb.CampaignResponse); ok {
			r.put(won.Leader.GetKey(), won.Leader.GetLease())
		}
	case *v3electionpb.ProclaimRequest:
		r.put(req.Leader.GetKey(), req.Leader.GetLease())
	case *v3lockpb.UnlockRequest:
		r.delete(req.Key, nil, 0)
	case *v3electionpb.ResignRequest:
		r.delete(req.Leader.GetKey(), nil, 0)
	default:
		return false
	}
	return true
}

// describeAuth is describe for the changes of users and roles. A failed login has
// no name in the log, because that may be a password in the wrong field.
func (r *record) describeAuth(req any) bool {
	var user, role string
	switch req := req.(type) {
	case *pb.AuthEnableRequest, *pb.AuthDisableRequest:
	case *pb.AuthUserAddRequest:
		user = req.Name
	case *pb.AuthUserDeleteRequest:
		user = req.Name
	case *pb.AuthUserChangePasswordRequest:
		user = req.Name
	case *pb.AuthUserGrantRoleRequest:
		user, role = req.User, req.Role
	case *pb.AuthUserRevokeRoleRequest:
		user, role = req.Name, req.Role
	case *pb.AuthRoleAddRequest:
		role = req.Name
	case *pb.AuthRoleDeleteRequest:
		role = req.Role
	case *pb.AuthRoleGrantPermissionRequest:
		role = req.Name
		r.Target.keys = r.keys(req.Perm.GetKey(), req.Perm.GetRangeEnd())
		r.Target.Permission = req.Perm.GetPermType().String()
	case *pb.AuthRoleRevokePermissionRequest:
		role = req.Role
		r.Target.keys = r.keys(req.Key, req.RangeEnd)
	default:
		return false
	}
	r.Target.User = string(r.clip([]byte(user)))
	r.Target.Role = string(r.clip([]byte(role)))
	return true
}

// txn adds the writes of the branch that has run, or of both if resp is nil.
func (r *record) txn(req *pb.TxnRequest, resp *pb.TxnResponse) {
	ops := req.Failure
	if resp == nil {
		ops = slices.Concat(req.Success, req.Failure)
	} else if resp.Succeeded {
		ops = req.Success
	}
	for i, op := range ops {
		if resp == nil && len(r.Changes) >= maxAttempted {
			r.Truncated = true
			return
		}
		var result *pb.ResponseOp
		if i < len(resp.GetResponses()) {
			result = resp.Responses[i]
		}
		if put := op.GetRequestPut(); put != nil {
			r.put(put.Key, put.Lease)
		} else if del := op.GetRequestDeleteRange(); del != nil {
			r.delete(del.Key, del.RangeEnd, result.GetResponseDeleteRange().GetDeleted())
		} else if nested := op.GetRequestTxn(); nested != nil {
			r.txn(nested, result.GetResponseTxn())
		}
	}
}

// firstRead returns the first range that a transaction compares or reads.
func (r *record) firstRead(txn *pb.TxnRequest) keys {
	if len(txn.GetCompare()) > 0 {
		return r.keys(txn.Compare[0].GetKey(), txn.Compare[0].GetRangeEnd())
	}
	if len(txn.GetSuccess()) == 0 {
		return keys{}
	}
	if read := txn.Success[0].GetRequestRange(); read != nil {
		return r.keys(read.Key, read.RangeEnd)
	}
	return r.firstRead(txn.Success[0].GetRequestTxn())
}

// revisionOf returns the revision of the record's changes, or 0 if the response does
// not prove one. The response's header may then have the revision of another client's
// write.
func (r *record) revisionOf(resp any) int64 {
	switch resp := resp.(type) {
	case *v3lockpb.LockResponse, *v3electionpb.CampaignResponse: // They have waited after their put.
	case interface{ GetHeader() *pb.ResponseHeader }:
		if slices.ContainsFunc(r.Changes, func(c change) bool { return c.Op == "put" || c.Deleted > 0 }) {
			return resp.GetHeader().GetRevision()
		}
	}
	return 0
}

func (r *record) put(key []byte, lease int64) {
	r.Changes = append(r.Changes, change{Op: "put", keys: r.keys(key, nil), Lease: leaseName(lease)})
}

func (r *record) delete(key, end []byte, deleted int64) {
	r.Changes = append(r.Changes, change{Op: "delete", keys: r.keys(key, end), Deleted: deleted})
}

func (r *record) keys(key, end []byte) (k keys) {
	k.Key, k.KeyBase64 = textOrBytes(r.clip(key))
	k.End, k.EndBase64 = textOrBytes(r.clip(end))
	return k
}

// clip returns what the record keeps of a key or name, and counts it.
func (r *record) clip(text []byte) []byte {
	if len(text) > maxText {
		r.Truncated = true
		text = text[:maxText]
	}
	r.size += textOverhead + int64(len(text))
	return text
}

func textOrBytes(b []byte) (string, []byte) {
	if utf8.Valid(b) {
		return string(b), nil
	}
	return "", slices.Clone(b) // b may be the start of a much longer key
}

// leaseName returns a lease's ID as etcdctl prints it.
func leaseName(id int64) string {
	if id == 0 {
		return ""
	}
	return fmt.Sprintf("%016x", id)
}
