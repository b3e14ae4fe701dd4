package wire

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// FinalError is an error of the process itself, with a code that gRPC clients
// do not retry.
type FinalError struct {
	Err  error
	Code codes.Code
}

func (e FinalError) Error() string { return e.Err.Error() }

// Unwrap returns the error.
func (e FinalError) Unwrap() error { return e.Err }

// GRPCStatus implements the interface that package status looks for.
func (e FinalError) GRPCStatus() *status.Status { return status.New(e.Code, e.Error()) }
