package wire

import (
	"fmt"

	"google.golang.org/grpc/status"
)

// DiscardedSize returns the size of a response that gRPC has discarded because
// it exceeds the call's limit. Only the wording of the error has it.
func DiscardedSize(err error) (size int64, ok bool) {
	if !messageTooLarge(err) {
		return 0, false
	}
	_, err = fmt.Sscanf(status.Convert(err).Message(), "grpc: received message larger than max (%d", &size)
	return size, err == nil
}
