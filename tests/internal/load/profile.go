package load

import (
	"errors"
	"flag"
	"os"
	"runtime"
	"runtime/pprof"
)

// Profiles names the output files for profiles of a whole run. An empty name
// disables that profile.
type Profiles struct {
	cpu, mem, block, mutex string
}

// Flags registers the profiling flags.
func (p *Profiles) Flags(fs *flag.FlagSet) {
	fs.StringVar(&p.cpu, "cpuprofile", "", "write a CPU profile to this file")
	fs.StringVar(&p.mem, "memprofile", "", "write a profile of all allocations to this file")
	fs.StringVar(&p.block, "blockprofile", "", "write a profile of blocking to this file")
	fs.StringVar(&p.mutex, "mutexprofile", "", "write a profile of lock contention to this file")
}

// Start starts profiling. stop ends it and writes the files.
func (p *Profiles) Start() (stop func() error, err error) {
	stopCPU, err := ProfileCPU(p.cpu)
	if err != nil {
		return nil, err
	}
	if p.block != "" {
		runtime.SetBlockProfileRate(10_000) // one sample per 10 µs blocked
	}
	if p.mutex != "" {
		runtime.SetMutexProfileFraction(10)
	}
	return func() error {
		return errors.Join(stopCPU(), writeProfile("allocs", p.mem), writeProfile("block", p.block), writeProfile("mutex", p.mutex))
	}, nil
}

// ProfileCPU writes a CPU profile to the file until stop is called. It does
// nothing if the path is empty.
func ProfileCPU(path string) (stop func() error, err error) {
	if path == "" {
		return func() error { return nil }, nil
	}
	file, err := os.Create(path)
	if err != nil {
		return nil, err
	}
	if err := pprof.StartCPUProfile(file); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return func() error {
		pprof.StopCPUProfile()
		return file.Close()
	}, nil
}

func writeProfile(profile, path string) error {
	if path == "" {
		return nil
	}
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	return errors.Join(pprof.Lookup(profile).WriteTo(f, 0), f.Close())
}
