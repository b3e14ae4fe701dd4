package rig

import (
	"context"
	"net"
	"net/rpc"
)

const serviceName = "child"

// service is what a child offers its parent.
type service[Request, Response any] func(Request) (Response, error)

// Call has the form that net/rpc requires.
func (s service[Request, Response]) Call(req Request, resp *Response) (err error) {
	*resp, err = s(req)
	return err
}

// Offer lets the parent call handle, so that a child can get ready first, and
// measure when all others are ready too. The child's role must respond with the
// address. net/rpc requires that both types are exported.
func Offer[Request, Response any](
	ctx context.Context, handle func(Request) (Response, error),
) (address string, stop func() error, err error) {
	server := rpc.NewServer()
	if err := server.RegisterName(serviceName, service[Request, Response](handle)); err != nil {
		return "", nil, err
	}
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return "", nil, err
	}
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			go server.ServeConn(conn)
		}
	}()
	return listener.Addr().String(), listener.Close, nil
}

// Call runs the function that the child has passed to Offer.
func Call[Response, Request any](ctx context.Context, c *Child, req Request) (resp Response, err error) {
	client, err := rpc.Dial("tcp", c.Answer)
	if err != nil {
		return resp, err
	}
	defer func() { _ = client.Close() }()
	defer context.AfterFunc(ctx, func() { _ = client.Close() })()
	err = client.Call(serviceName+".Call", req, &resp)
	return resp, err
}
