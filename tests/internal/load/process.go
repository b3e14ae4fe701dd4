package load

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"
)

// ProcessTime returns the CPU time of a process. A pid of 0 means this process.
func ProcessTime(pid int) (time.Duration, error) {
	name := "self"
	if pid != 0 {
		name = strconv.Itoa(pid)
	}
	stat, err := os.ReadFile("/proc/" + name + "/stat")
	if err != nil {
		return 0, err
	}
	// The command name, in parentheses, can contain any character.
	fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
	if len(fields) < 13 {
		return 0, fmt.Errorf("/proc/%s/stat has %d fields", name, len(fields))
	}
	var ticks int64
	for _, f := range fields[11:13] { // user and system
		n, err := strconv.ParseInt(f, 10, 64)
		if err != nil {
			return 0, err
		}
		ticks += n
	}
	return time.Duration(ticks) * time.Second / userHZ, nil
}

// Memory is the resident memory of a process, in bytes.
type Memory struct {
	Peak      int64 // the most that it has had
	Anonymous int64 // what it has now, outside of mapped files
}

// ProcessMemory returns the memory of a process. It fails if that has ended.
func ProcessMemory(pid int) (m Memory, err error) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return m, err
	}
	for label, bytes := range map[string]*int64{"VmHWM:": &m.Peak, "RssAnon:": &m.Anonymous} {
		_, kilobytes, _ := strings.Cut(string(status), label)
		if _, err := fmt.Sscan(kilobytes, bytes); err != nil {
			return Memory{}, fmt.Errorf("process %d has ended", pid)
		}
		*bytes <<= 10
	}
	return m, nil
}
