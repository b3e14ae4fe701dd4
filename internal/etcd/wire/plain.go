package wire

import "google.golang.org/grpc/status"

// Plain removes the prefix "rpc error: code = ... desc = " from the text of a gRPC error, and keeps
// its status. It returns other errors unchanged.
func Plain(err error) error {
	if st, ok := status.FromError(err); ok && err != nil {
		return plainError{st}
	}
	return err
}

type plainError struct{ status *status.Status }

func (e plainError) Error() string              { return e.status.Message() }
func (e plainError) GRPCStatus() *status.Status { return e.status }
