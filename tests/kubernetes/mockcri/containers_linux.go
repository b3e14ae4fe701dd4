package mockcri

import (
	"context"
	"os"
	"strings"
	"syscall"
	"time"

	cri "k8s.io/cri-api/pkg/apis/runtime/v1"
)

type container struct {
	config *cri.ContainerConfig
	pod    *sandbox
	podID  string
	exited chan struct{}

	// Runtime.mu guards the rest.
	process                    *os.Process
	state                      cri.ContainerState
	created, started, finished int64
	exitCode                   int32
}

// CreateContainer implements the CRI.
func (r *Runtime) CreateContainer(_ context.Context, req *cri.CreateContainerRequest) (*cri.CreateContainerResponse, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	pod, id := r.sandboxes[req.PodSandboxId], newID()
	if pod == nil {
		return nil, errNotFound
	}
	r.containers[id] = &container{
		config: req.Config, pod: pod, podID: req.PodSandboxId, exited: make(chan struct{}), created: time.Now().UnixNano(),
	}
	return &cri.CreateContainerResponse{ContainerId: id}, nil
}

// StartContainer implements the CRI.
func (r *Runtime) StartContainer(_ context.Context, req *cri.StartContainerRequest) (*cri.StartContainerResponse, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	c := r.containers[req.ContainerId]
	if c == nil {
		return nil, errNotFound
	}
	cmd, err := r.launch(c)
	if err != nil {
		return nil, err
	}
	c.process, c.state, c.started = cmd.Process, cri.ContainerState_CONTAINER_RUNNING, time.Now().UnixNano()
	go func() {
		_ = cmd.Wait()
		r.mu.Lock()
		defer r.mu.Unlock()
		c.state, c.finished, c.exitCode = cri.ContainerState_CONTAINER_EXITED, time.Now().UnixNano(), int32(cmd.ProcessState.ExitCode())
		close(c.exited)
	}()
	return &cri.StartContainerResponse{}, nil
}

// StopContainer implements the CRI.
func (r *Runtime) StopContainer(_ context.Context, req *cri.StopContainerRequest) (*cri.StopContainerResponse, error) {
	r.mu.Lock()
	c := r.containers[req.ContainerId]
	started := c != nil && c.process != nil
	r.mu.Unlock()
	if started {
		_ = c.process.Signal(syscall.SIGTERM)
		kill := time.AfterFunc(time.Duration(req.Timeout)*time.Second, func() { _ = c.process.Kill() })
		defer kill.Stop()
		<-c.exited
	}
	return &cri.StopContainerResponse{}, nil
}

// RemoveContainer implements the CRI.
func (r *Runtime) RemoveContainer(ctx context.Context, req *cri.RemoveContainerRequest) (*cri.RemoveContainerResponse, error) {
	_, err := r.StopContainer(ctx, &cri.StopContainerRequest{ContainerId: req.ContainerId})
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.containers, req.ContainerId)
	return &cri.RemoveContainerResponse{}, err
}

// ContainerStatus implements the CRI.
func (r *Runtime) ContainerStatus(_ context.Context, req *cri.ContainerStatusRequest) (*cri.ContainerStatusResponse, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	c := r.containers[req.ContainerId]
	if c == nil {
		return nil, errNotFound
	}
	return &cri.ContainerStatusResponse{Status: &cri.ContainerStatus{
		Id: req.ContainerId, Metadata: c.config.Metadata, Image: c.config.Image, ImageRef: c.config.Image.Image,
		State: c.state, CreatedAt: c.created, StartedAt: c.started, FinishedAt: c.finished, ExitCode: c.exitCode,
		Labels: c.config.Labels, Annotations: c.config.Annotations, Mounts: c.config.Mounts,
		LogPath: "/dev/null", // the kubelet wants a file that exists
	}}, nil
}

// ListContainers implements the CRI.
func (r *Runtime) ListContainers(_ context.Context, req *cri.ListContainersRequest) (*cri.ListContainersResponse, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	resp, f := &cri.ListContainersResponse{}, req.Filter
	for id, c := range r.containers {
		inState := f.GetState() == nil || f.State.State == c.state
		named := strings.HasPrefix(id, f.GetId()) && strings.HasPrefix(c.podID, f.GetPodSandboxId())
		if inState && named && hasLabels(c.config.Labels, f.GetLabelSelector()) {
			resp.Containers = append(resp.Containers, &cri.Container{
				Id: id, PodSandboxId: c.podID, Metadata: c.config.Metadata, Image: c.config.Image, ImageRef: c.config.Image.Image,
				State: c.state, CreatedAt: c.created, Labels: c.config.Labels, Annotations: c.config.Annotations,
			})
		}
	}
	return resp, nil
}

// ListContainerStats implements the CRI.
func (*Runtime) ListContainerStats(context.Context, *cri.ListContainerStatsRequest) (*cri.ListContainerStatsResponse, error) {
	return &cri.ListContainerStatsResponse{}, nil
}
