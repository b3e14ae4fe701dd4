package mockcri

import (
	"context"
	"crypto/rand"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	cri "k8s.io/cri-api/pkg/apis/runtime/v1"
)

// Socket is where the kubelet and kubeadm look for a runtime, below Config.Root.
const Socket = "/run/containerd/containerd.sock"

// Config describes the machine on which a runtime starts containers.
type Config struct {
	Name   string            // the host name
	Root   string            // the kubelet's root directory
	Netns  string            // the path of its network namespace
	Logs   string            // a directory for the containers' output
	Images map[string]string // the program of each image, by name without a tag

	// Attach creates the network of a pod that does not use the host's.
	Attach func() (Network, error)
}

// Network is the network namespace of a pod.
type Network struct {
	Netns, Address string
	Detach         func()
}

// Runtime serves the CRI.
type Runtime struct {
	cri.UnimplementedRuntimeServiceServer
	cfg    Config
	server *grpc.Server

	mu         sync.Mutex
	sandboxes  map[string]*sandbox
	containers map[string]*container
}

type sandbox struct {
	config  *cri.PodSandboxConfig
	network Network
	created int64
	state   cri.PodSandboxState
}

// Start serves a runtime until Close.
func Start(cfg Config) (*Runtime, error) {
	socket := filepath.Join(cfg.Root, Socket)
	if err := os.MkdirAll(filepath.Dir(socket), 0o700); err != nil {
		return nil, err
	}
	ln, err := net.Listen("unix", socket)
	if err != nil {
		return nil, err
	}
	r := &Runtime{cfg: cfg, server: grpc.NewServer(), sandboxes: map[string]*sandbox{}, containers: map[string]*container{}}
	cri.RegisterRuntimeServiceServer(r.server, r)
	cri.RegisterImageServiceServer(r.server, images{})
	go func() { _ = r.server.Serve(ln) }()
	return r, nil
}

// Close stops serving, and kills all containers.
func (r *Runtime) Close() {
	r.server.Stop()
	r.Signal("", os.Kill)
}

// Signal signals the containers of the pods whose names begin with prefix.
func (r *Runtime) Signal(prefix string, signal os.Signal) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, c := range r.containers {
		if strings.HasPrefix(c.pod.config.Metadata.Name, prefix) && c.process != nil {
			_ = c.process.Signal(signal)
		}
	}
}

// Runs reports whether a container of the named pod is running.
func (r *Runtime) Runs(pod string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, c := range r.containers {
		if c.pod.config.Metadata.Name == pod && c.state == cri.ContainerState_CONTAINER_RUNNING {
			return true
		}
	}
	return false
}

var errNotFound = status.Error(codes.NotFound, "not found")

func newID() string { return strings.ToLower(rand.Text()) }

func hasLabels(labels, selector map[string]string) bool {
	for name, value := range selector {
		if labels[name] != value {
			return false
		}
	}
	return true
}

// Version implements the CRI.
func (*Runtime) Version(context.Context, *cri.VersionRequest) (*cri.VersionResponse, error) {
	return &cri.VersionResponse{Version: "0.1.0", RuntimeName: "mock", RuntimeVersion: "1.0.0", RuntimeApiVersion: "v1"}, nil
}

// Status implements the CRI.
func (*Runtime) Status(context.Context, *cri.StatusRequest) (*cri.StatusResponse, error) {
	conditions := []*cri.RuntimeCondition{{Type: cri.RuntimeReady, Status: true}, {Type: cri.NetworkReady, Status: true}}
	return &cri.StatusResponse{Status: &cri.RuntimeStatus{Conditions: conditions}}, nil
}

// RuntimeConfig implements the CRI.
func (*Runtime) RuntimeConfig(context.Context, *cri.RuntimeConfigRequest) (*cri.RuntimeConfigResponse, error) {
	return &cri.RuntimeConfigResponse{Linux: &cri.LinuxRuntimeConfiguration{CgroupDriver: cri.CgroupDriver_CGROUPFS}}, nil
}

// RunPodSandbox implements the CRI.
func (r *Runtime) RunPodSandbox(_ context.Context, req *cri.RunPodSandboxRequest) (_ *cri.RunPodSandboxResponse, err error) {
	s := &sandbox{config: req.Config, network: Network{Netns: r.cfg.Netns}, created: time.Now().UnixNano()}
	if s.namespaces().GetNetwork() != cri.NamespaceMode_NODE {
		if s.network, err = r.cfg.Attach(); err != nil {
			return nil, err
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	id := newID()
	r.sandboxes[id] = s
	return &cri.RunPodSandboxResponse{PodSandboxId: id}, nil
}

func (s *sandbox) namespaces() *cri.NamespaceOption {
	return s.config.GetLinux().GetSecurityContext().GetNamespaceOptions()
}

// StopPodSandbox implements the CRI.
func (r *Runtime) StopPodSandbox(_ context.Context, req *cri.StopPodSandboxRequest) (*cri.StopPodSandboxResponse, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if s := r.sandboxes[req.PodSandboxId]; s != nil && s.state == cri.PodSandboxState_SANDBOX_READY {
		s.state = cri.PodSandboxState_SANDBOX_NOTREADY
		for _, c := range r.containers {
			if c.pod == s && c.process != nil {
				_ = c.process.Kill()
			}
		}
		if s.network.Detach != nil {
			s.network.Detach()
		}
	}
	return &cri.StopPodSandboxResponse{}, nil
}

// RemovePodSandbox implements the CRI.
func (r *Runtime) RemovePodSandbox(_ context.Context, req *cri.RemovePodSandboxRequest) (*cri.RemovePodSandboxResponse, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for id, c := range r.containers {
		if c.podID == req.PodSandboxId {
			delete(r.containers, id)
		}
	}
	delete(r.sandboxes, req.PodSandboxId)
	return &cri.RemovePodSandboxResponse{}, nil
}

// PodSandboxStatus implements the CRI.
func (r *Runtime) PodSandboxStatus(_ context.Context, req *cri.PodSandboxStatusRequest) (*cri.PodSandboxStatusResponse, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := r.sandboxes[req.PodSandboxId]
	if s == nil {
		return nil, errNotFound
	}
	return &cri.PodSandboxStatusResponse{Status: &cri.PodSandboxStatus{
		Id: req.PodSandboxId, Metadata: s.config.Metadata, State: s.state, CreatedAt: s.created,
		Labels: s.config.Labels, Annotations: s.config.Annotations,
		Network: &cri.PodSandboxNetworkStatus{Ip: s.network.Address},
		Linux:   &cri.LinuxPodSandboxStatus{Namespaces: &cri.Namespace{Options: s.namespaces()}},
	}}, nil
}

// ListPodSandbox implements the CRI.
func (r *Runtime) ListPodSandbox(_ context.Context, req *cri.ListPodSandboxRequest) (*cri.ListPodSandboxResponse, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	resp, f := &cri.ListPodSandboxResponse{}, req.Filter
	for id, s := range r.sandboxes {
		inState := f.GetState() == nil || f.State.State == s.state
		if inState && strings.HasPrefix(id, f.GetId()) && hasLabels(s.config.Labels, f.GetLabelSelector()) {
			resp.Items = append(resp.Items, &cri.PodSandbox{
				Id: id, Metadata: s.config.Metadata, State: s.state, CreatedAt: s.created,
				Labels: s.config.Labels, Annotations: s.config.Annotations,
			})
		}
	}
	return resp, nil
}

// images has every image, so that kubeadm pulls none.
type images struct {
	cri.UnimplementedImageServiceServer
}

func (images) ImageStatus(_ context.Context, req *cri.ImageStatusRequest) (*cri.ImageStatusResponse, error) {
	return &cri.ImageStatusResponse{Image: &cri.Image{Id: req.Image.Image, Size: 1}}, nil
}

func (images) PullImage(_ context.Context, req *cri.PullImageRequest) (*cri.PullImageResponse, error) {
	return &cri.PullImageResponse{ImageRef: req.Image.Image}, nil
}

func (images) ListImages(context.Context, *cri.ListImagesRequest) (*cri.ListImagesResponse, error) {
	return &cri.ListImagesResponse{}, nil
}

func (images) ImageFsInfo(context.Context, *cri.ImageFsInfoRequest) (*cri.ImageFsInfoResponse, error) {
	usage := []*cri.FilesystemUsage{{
		Timestamp: time.Now().UnixNano(), FsId: &cri.FilesystemIdentifier{Mountpoint: "/"},
		UsedBytes: &cri.UInt64Value{}, InodesUsed: &cri.UInt64Value{},
	}}
	return &cri.ImageFsInfoResponse{ImageFilesystems: usage, ContainerFilesystems: usage}, nil
}
